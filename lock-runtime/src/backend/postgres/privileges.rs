//! Checks that a role can take a lock, so that a service fails when it starts instead of in each
//! call. Jobs and results need further privileges, which a service without them may lack.

use super::connection::Connection;
use super::error::{GRANT_ADVICE, ROW_SECURITY_ADVICE};
use crate::backend::{BackendError, BackendResult};

/// Selects the statements that grant what is missing, or NULL. It reads only the catalog, because
/// the role may be unable to use the schema. The CASE keeps it from checking every routine of the
/// database.
const MISSING_GRANTS: &str = "SELECT string_agg(format('GRANT %s TO %I;', missing, current_user), ' ')
    FROM pg_namespace n, LATERAL (
        SELECT 'USAGE ON SCHEMA distributed_lock' WHERE NOT has_schema_privilege(n.oid, 'USAGE')
        UNION ALL
        SELECT format('%s ON %s distributed_lock.%s', string_agg(privilege, ', '),
            CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, relname)
        FROM (VALUES ('version', 'SELECT'), ('namespace', 'SELECT INSERT'),
                ('holder', 'SELECT INSERT UPDATE DELETE'), ('waiter', 'SELECT INSERT UPDATE DELETE'),
                ('horizon', 'SELECT INSERT UPDATE DELETE'), ('expiring_value', 'SELECT UPDATE DELETE'),
                ('fence', 'UPDATE')) needed (name, privileges)
            JOIN pg_class c ON relname = name::name AND relnamespace = n.oid,
            unnest(string_to_array(privileges, ' ')) privilege
        WHERE NOT has_table_privilege(c.oid, privilege) GROUP BY relname, relkind
        UNION ALL
        SELECT 'SELECT ON pg_catalog.' || name FROM unnest(ARRAY['pg_locks', 'pg_stat_activity']) name
        WHERE NOT has_table_privilege('pg_catalog.' || name, 'SELECT')
        UNION ALL
        SELECT DISTINCT 'EXECUTE ON ALL ROUTINES IN SCHEMA distributed_lock' FROM pg_proc p
        WHERE CASE WHEN pronamespace = n.oid AND proname NOT IN ('tie', 'enqueue')
            THEN NOT has_function_privilege(p.oid, 'EXECUTE') END
    ) grants (missing) WHERE nspname = 'distributed_lock'";

/// Selects the tables of locks whose rows are all hidden, or NULL. The SQL function `require_rows`
/// checks those of jobs and results when they are used.
const HIDDEN_TABLES: &str = "SELECT string_agg('distributed_lock.' || relname, ', ')
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE nspname = 'distributed_lock' AND relname IN ('version', 'namespace', 'holder', 'waiter', 'horizon', 'expiring_value')
        AND row_security_active(c.oid) AND NOT EXISTS (SELECT FROM pg_policy, unnest(polroles) grantee
            WHERE polrelid = c.oid AND polpermissive AND polcmd IN ('*', 'r')
                AND CASE grantee WHEN 0 THEN true ELSE pg_has_role(grantee, 'USAGE') END)";

pub(super) async fn check(connection: &Connection) -> BackendResult<()> {
    let query = format!("SELECT ARRAY[({MISSING_GRANTS}), ({HIDDEN_TABLES})]");
    let reason = match &connection.select::<Vec<Option<String>>>(&query).await?[..] {
        [Some(grants), _] => format!("this database role cannot take a lock until you run `{grants}`{GRANT_ADVICE}"),
        [_, Some(tables)] => {
            format!("row-level security hides all rows of {tables} from this role{ROW_SECURITY_ADVICE}")
        }
        _ => return Ok(()),
    };
    Err(BackendError::permanent(reason))
}
