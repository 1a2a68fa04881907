-- The schema of lock-runtime. It creates whatever is missing, and changes no lock, result or job.
-- You can run it again, also while locks are held. Run it outside a transaction, because the
-- tables that it alters stay locked until the commit.
--
-- It is one statement, so it changes all or nothing, and holds no table lock across a round trip.
DO $attempts$
DECLARE
  install_lock_class CONSTANT integer := 1819239274;
  callers_lock_timeout text := current_setting('lock_timeout');
  give_up_at timestamptz := statement_timestamp()
    + coalesce(nullif(current_setting('distributed_lock.retry_for', true), ''), '1 min')::interval;
  known_relations oid[] := ARRAY(SELECT oid FROM pg_class
    WHERE relnamespace = to_regnamespace('distributed_lock') AND relkind IN ('r', 'S'));
  known_routines oid[] := ARRAY(SELECT oid FROM pg_proc
    WHERE pronamespace = to_regnamespace('distributed_lock'));
  -- A client builds no index on a table that exists. That can outlast its login, and blocks the
  -- table's writers meanwhile.
  spared_tables oid[] := CASE current_setting('distributed_lock.spares_tables', true)
    WHEN 'on' THEN known_relations ELSE '{}' END;
  must_recount boolean;
  model record;
  command text;
BEGIN <<attempts>> LOOP BEGIN

-- Serializes application instances that start at the same time. The default name has the key 0.
PERFORM pg_advisory_xact_lock(install_lock_class,
  coalesce(hashtext(nullif('distributed_lock', 'distributed' || '_lock')), 0));
-- All requests for a table queue up behind a statement that waits to alter it. So wait for less
-- than the `lock_timeout` of `renew`.
SET LOCAL lock_timeout = '50ms';

