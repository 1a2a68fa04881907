//! `mysql://` URLs. MySQL is a store, so it has no jobs, and no search across namespaces.

use lock_runtime::LockManagerBuilder;

use crate::CliError;

pub(crate) fn is_url(url: &str) -> bool {
    let scheme = url.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    matches!(scheme.as_deref(), Some("mysql" | "mariadb"))
}

#[cfg(feature = "mysql")]
pub(crate) async fn builder(url: &str) -> Result<LockManagerBuilder, CliError> {
    let store = lock_mysql::MySqlStore::connect(url).await;
    let store = store.map_err(|error| match error.to_string() {
        // As on the other backends, a wrong URL or login is not worth a retry.
        text if error.is_permanent() => CliError::Usage(text),
        text => lock_runtime::LockError::unavailable(text).into(),
    })?;
    Ok(lock_runtime::LockManager::builder().store(store))
}

#[cfg(not(feature = "mysql"))]
pub(crate) async fn builder(_url: &str) -> Result<LockManagerBuilder, CliError> {
    let missing = "this build lacks the feature `mysql`; install lock-cli again with `--features mysql`";
    Err(CliError::Usage(missing.to_owned()))
}

/// Returns the error for a command that needs Redis or PostgreSQL.
pub(crate) fn unsupported_command() -> CliError {
    let lacking = "the MySQL store lacks this command; use `list`, `show` (also for a schedule), `release`, \
                   `forget`, `serve` or `run`";
    CliError::Usage(lacking.to_owned())
}
