//! What an operator must know after a login has created parts of the schema.

use super::connection::Connection;
use crate::backend::schema_name::SchemaName;

/// What the application loses with each table. The others are derived, or fill up again.
const CONTENTS: [(&str, &str); 3] = [
    ("holder", "the held locks"),
    (
        "expiring_value",
        "the cached results and the last runs of schedules, so calls with `once` and ticks can run a second time",
    ),
    ("job", "the jobs"),
];

const PUBLICATIONS: &str = "SELECT ARRAY(SELECT DISTINCT pubname::text FROM pg_publication_tables WHERE schemaname = 'distributed_lock' \
     AND current_database() IN (SELECT database FROM pg_replication_slots))";

/// `tables` are those among `objects`.
pub(super) fn recreated(schema: &SchemaName, objects: &[String], tables: &[&str]) {
    let lost = CONTENTS.iter().filter(|(table, _)| tables.contains(table));
    let lost: Vec<_> = lost.map(|(_, contents)| *contents).collect();
    let lost = if lost.is_empty() {
        "no lock, result or job".to_owned()
    } else {
        lost.join("; ")
    };
    tracing::warn!(
        objects = objects.join(", "),
        lost,
        "{}",
        schema.explain(
            "parts of the schema `distributed_lock` were missing, and have been created again; if a migration tool has \
             dropped them, exclude this schema as `lock_runtime::guide::postgres` describes"
        )
    );
}

pub(super) fn incomplete(schema: &SchemaName, objects: &[String]) {
    tracing::warn!(
        objects = objects.join(", "),
        "{}",
        schema.explain(
            "parts of the schema `distributed_lock` are missing and could not be created, so calls that need them fail; \
             as the schema's owner, run the SQL in `lock_runtime::postgres::SCHEMA`, which `distributed-lock schema` prints"
        )
    );
}

pub(super) fn lacks_indexes(schema: &SchemaName, indexes: &[String]) {
    tracing::warn!(
        indexes = indexes.join(", "),
        "{}",
        schema.explain(
            "indexes of the schema `distributed_lock` are missing, so calls can be slow or fail; at a quiet time, run the \
             SQL in `lock_runtime::postgres::SCHEMA`, which `distributed-lock schema` prints (calls wait while it builds \
             them)"
        )
    );
}

/// A subscriber stops applying all changes at the first one for a table that it lacks.
pub(super) async fn warn_of_publications(connection: &Connection) {
    match connection.select::<Vec<String>>(PUBLICATIONS).await {
        Ok(publications) if publications.is_empty() => {}
        Ok(publications) => tracing::warn!(
            publications = publications.join(", "),
            "{}",
            connection.schema().explain(
                "a publication includes the new tables of the schema `distributed_lock`, so logical replication stops \
                 until its subscribers have them too; on each subscriber, run the SQL in \
                 `lock_runtime::postgres::SCHEMA`, which `distributed-lock schema` prints"
            )
        ),
        Err(failure) => tracing::debug!(reason = failure.reason, "skipped the check of publications"),
    }
}
