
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
