-- The tables of the oldest version that can be upgraded. Never edit this file.
CREATE SCHEMA distributed_lock;
CREATE TABLE distributed_lock.version (version integer PRIMARY KEY,
  oldest_client integer NOT NULL, CONSTRAINT is_upgradable CHECK (version > 10));
INSERT INTO distributed_lock.version VALUES (11, 11);

CREATE SEQUENCE distributed_lock.fence;
CREATE SEQUENCE distributed_lock.job_position;

CREATE TABLE distributed_lock.namespace (name text COLLATE "C" PRIMARY KEY,
  jobs bigint NOT NULL DEFAULT 0, scheduled bigint NOT NULL DEFAULT 0);

CREATE TABLE distributed_lock.holder (
  name text COLLATE "C",
  token uuid,
  value text NOT NULL,
  mode text NOT NULL,
  fence bigint NOT NULL,
  ttl_ms bigint NOT NULL,
  is_released boolean NOT NULL DEFAULT false,
  until timestamptz NOT NULL,
  PRIMARY KEY (name, token)
) WITH (fillfactor = 50, vacuum_truncate = false);
CREATE INDEX ON distributed_lock.holder ((name || ''), fence);

CREATE TABLE distributed_lock.waiter (
  name text COLLATE "C",
  token uuid,
  value text NOT NULL,
  mode text NOT NULL,
  max_holders bigint NOT NULL,
  calls bigint NOT NULL,
  since timestamptz NOT NULL,
  until timestamptz,
  number bigint NOT NULL,
  ttl interval NOT NULL,
  grant_terms jsonb,
  request_number bigint,
  is_asleep boolean,
  PRIMARY KEY (name, token)
) WITH (fillfactor = 50, vacuum_truncate = false);
CREATE INDEX ON distributed_lock.waiter ((name || ''), number);

CREATE TABLE distributed_lock.horizon (name text COLLATE "C", number bigint,
  PRIMARY KEY (name, number)) WITH (vacuum_truncate = false);
CREATE INDEX ON distributed_lock.horizon (number);

CREATE TABLE distributed_lock.expiring_value (
  kind text COLLATE "C",
  key text COLLATE "C",
  value text NOT NULL,
  until timestamptz NOT NULL,
  PRIMARY KEY (kind, key)
) WITH (vacuum_truncate = false);
CREATE INDEX ON distributed_lock.expiring_value (until);

CREATE TABLE distributed_lock.job (
  id uuid PRIMARY KEY,
  namespace text COLLATE "C" NOT NULL,
  key text NOT NULL,
  job_group text COLLATE "C",
  position bigint NOT NULL,
  is_first boolean NOT NULL DEFAULT false,
  is_new boolean NOT NULL DEFAULT true,
  payload text NOT NULL,
  digest text,
  state text NOT NULL DEFAULT 'waiting',
  state_at timestamptz NOT NULL,
  stored_at timestamptz NOT NULL,
  first_due_at timestamptz NOT NULL,
  due_at timestamptz NOT NULL,
  ready_at timestamptz,
  delay_ms bigint NOT NULL,
  attempts bigint NOT NULL,
  tried bigint NOT NULL DEFAULT 0,
  missed_slots bigint NOT NULL DEFAULT 0,
  token uuid,
  worker text,
  cause text,
  error text,
  is_started boolean NOT NULL DEFAULT false,
  stalls bigint NOT NULL DEFAULT 0
) WITH (vacuum_truncate = false);
CREATE INDEX ON distributed_lock.job (job_group, is_first DESC, position, stored_at);
CREATE INDEX ON distributed_lock.job (namespace, state, state_at, position, stored_at);
CREATE INDEX ON distributed_lock.job (namespace, ready_at, position) WHERE ready_at IS NOT NULL;
CREATE INDEX ON distributed_lock.job (namespace, first_due_at) WHERE is_new;
CREATE INDEX ON distributed_lock.job (token) WHERE token IS NOT NULL;
