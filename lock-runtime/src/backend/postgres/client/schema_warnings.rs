//! What an operator must know after a login has created parts of the schema.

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
