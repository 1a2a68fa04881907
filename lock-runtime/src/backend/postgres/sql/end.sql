
-- New objects get the owner and the permissions of the existing ones. A table or a sequence gets
-- those permissions that all others of its kind have. A routine gets those of one other.
-- If no other of its kind is left, it gets what locks need, for the roles that could take them.
SELECT proowner AS owner, coalesce(proacl, acldefault('f', proowner)) AS routine_acl INTO model
FROM pg_proc WHERE oid = ANY (known_routines) ORDER BY proname <> 'apply', proname LIMIT 1;
model.owner := coalesce(
  (SELECT relowner FROM pg_class WHERE oid = ANY (known_relations) ORDER BY oid LIMIT 1), model.owner);

FOR command IN
  SELECT format('ALTER TABLE %s OWNER TO %s', oid::regclass, model.owner::regrole) FROM pg_class
  WHERE relnamespace = 'distributed_lock'::regnamespace AND relkind IN ('r', 'S')
    AND oid <> ALL (known_relations) AND relowner <> model.owner
  UNION ALL
  SELECT format('ALTER ROUTINE %s OWNER TO %s', oid::regprocedure, model.owner::regrole) FROM pg_proc
  WHERE pronamespace = 'distributed_lock'::regnamespace
    AND oid <> ALL (known_routines) AND proowner <> model.owner
LOOP
  EXECUTE command;
END LOOP;

FOR command IN
  WITH known AS (SELECT oid, relkind, relacl FROM pg_class WHERE oid = ANY (known_relations)),
  common AS (SELECT relkind, grantee, privilege_type FROM known, aclexplode(relacl) GROUP BY 1, 2, 3
    HAVING count(DISTINCT oid) = (SELECT count(*) FROM known other WHERE other.relkind = known.relkind)),
  clients AS (
    SELECT grantee FROM common WHERE privilege_type = 'UPDATE'
    UNION
    SELECT grantee FROM aclexplode(model.routine_acl) WHERE grantee <> 0 AND NOT EXISTS (TABLE known)),
  wanted AS (
    TABLE common
    UNION ALL
    SELECT relkind::"char", grantee, privileges
    FROM clients, (VALUES ('r', 'SELECT, INSERT, UPDATE, DELETE'), ('S', 'USAGE, UPDATE')) needed (relkind, privileges)
    WHERE grantee <> model.owner AND relkind NOT IN (SELECT relkind::text FROM known))
  SELECT format('GRANT %s ON %s TO %s', privilege_type, oid::regclass,
    CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
  FROM pg_class JOIN wanted USING (relkind)
  WHERE relnamespace = 'distributed_lock'::regnamespace AND oid <> ALL (known_relations)
  UNION ALL
  SELECT format(CASE WHEN is_surplus THEN 'REVOKE ALL ON ROUTINE %s FROM %s'
      ELSE 'GRANT EXECUTE ON ROUTINE %s TO %s' END,
    added.oid::regprocedure, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
  FROM pg_proc added, LATERAL (
    SELECT grantee, wanted.grantee IS NULL AS is_surplus FROM aclexplode(model.routine_acl) wanted
    FULL JOIN aclexplode(coalesce(proacl, acldefault('f', proowner))) present USING (grantee)
    WHERE wanted.grantee IS NULL OR present.grantee IS NULL) difference
  WHERE pronamespace = 'distributed_lock'::regnamespace AND added.oid <> ALL (known_routines)
    AND model.routine_acl IS NOT NULL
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
