
-- The routines that an upgrade adds get the owner and the permissions of an existing one.
FOR command IN
  SELECT format('ALTER ROUTINE %1$s OWNER TO %2$s; GRANT EXECUTE ON ROUTINE %1$s TO %3$s',
    added.oid::regprocedure, model.proowner::regrole,
    CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
  FROM pg_proc model JOIN pg_proc added USING (pronamespace),
    aclexplode(coalesce(model.proacl, acldefault('f', model.proowner)))
  WHERE model.proname = 'apply' AND model.oid = ANY (known_routines)
    AND added.oid <> ALL (known_routines)
LOOP
  EXECUTE command;
END LOOP;

EXIT;

-- The attempt has been rolled back, and its locks are free.
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
  IF clock_timestamp() > give_up_at THEN
    RAISE 'the schema distributed_lock was not upgraded, because its tables are in use; try again when the open '
      'transactions have ended' USING ERRCODE = 'lock_not_available';
  END IF;
  PERFORM pg_sleep(0.25);
END; END LOOP;

PERFORM set_config('lock_timeout', callers_lock_timeout, true);
END $attempts$;
