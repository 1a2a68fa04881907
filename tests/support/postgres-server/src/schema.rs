//! Runs the suites with a schema of another name. Managers get that name from a service file, and
//! the tests' own SQL from [`in_schema`].

use std::ffi::OsString;
use std::fs;

use crate::server::TEMPLATE;

const VARIABLE: &str = "LOCK_TESTS_SCHEMA";

/// Returns the environment variables with which tests use the schema `name`.
pub fn schema_environment(name: &str) -> [(&'static str, OsString); 3] {
    let file = TEMPLATE.with_file_name("pg_service.conf");
    fs::write(&file, format!("[named]\nlock_schema={name}\n")).unwrap();
    [
        (VARIABLE, name.into()),
        ("PGSERVICE", "named".into()),
        ("PGSERVICEFILE", file.into()),
    ]
}

/// Replaces the schema's default name by that of this run, in SQL or in an expected message.
pub fn in_schema(text: &str) -> String {
    match std::env::var(VARIABLE) {
        Ok(name) => text
            .replace("distributed_lock", &name)
            .replace(
                "`distributed-lock schema",
                &format!("`distributed-lock --schema {name} schema"),
            )
            .replace("postgres::SCHEMA`", &format!("postgres::schema(\"{name}\")`")),
        Err(_) => text.to_owned(),
    }
}
