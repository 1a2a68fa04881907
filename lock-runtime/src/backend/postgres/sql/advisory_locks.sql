-- The numbers of our advisory locks. They can never change, because two releases run side by side.
-- `begin.sql` has one more, which it needs before any function exists.

-- Returns the name of this schema, or NULL if that is the default. It is written in two parts
-- here, so that no other name replaces it.
CREATE OR REPLACE FUNCTION distributed_lock.custom_name() RETURNS text LANGUAGE sql IMMUTABLE
AS $$ SELECT nullif('distributed_lock', 'distributed' || '_lock') $$;

-- Advisory locks belong to the whole database. So those that stand for a lock's name differ between
-- schemas by this number. It keeps the sign and the last three bits, which tell the classes apart.
CREATE OR REPLACE FUNCTION distributed_lock.schema_bits() RETURNS integer LANGUAGE sql IMMUTABLE
AS $$ SELECT coalesce(hashtext(distributed_lock.custom_name()) & x'7FFFFFF8'::integer, 0) $$;

-- With the hash of a lock's name, this makes the requests for that name run one after another.
CREATE OR REPLACE FUNCTION distributed_lock.name_lock_class() RETURNS integer LANGUAGE sql IMMUTABLE
AS $$ SELECT 1819239275 # distributed_lock.schema_bits() $$;

-- Returns the key of the advisory lock that a transaction holds while it caches a result for
-- `lock_name`.
CREATE OR REPLACE FUNCTION distributed_lock.result_lock(lock_name text)
RETURNS bigint LANGUAGE sql IMMUTABLE
AS $$ SELECT hashtextextended(lock_name, 1819239276 # distributed_lock.schema_bits()) $$;

-- With the hash of an owner token, this shows a tied transaction in `pg_locks`.
CREATE OR REPLACE FUNCTION distributed_lock.tie_lock_class() RETURNS integer LANGUAGE sql IMMUTABLE
AS $$ SELECT 1819239277 $$;

-- With a number of its own, this is held by each session that listens for notifications.
CREATE OR REPLACE FUNCTION distributed_lock.listener_lock_class() RETURNS integer LANGUAGE sql IMMUTABLE
AS $$ SELECT 1819239278 $$;
