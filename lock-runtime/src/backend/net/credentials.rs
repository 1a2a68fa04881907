//! Fetches the user and password for each new connection from an application-provided callback.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::BoxFuture;

type Login = Result<(String, String), Box<dyn Error + Send + Sync>>;

/// The callback passed to
/// [`LockManagerBuilder::credentials`](crate::LockManagerBuilder::credentials).
#[derive(Clone)]
pub(crate) struct Credentials(Arc<dyn Fn() -> BoxFuture<'static, Login> + Send + Sync>);

/// Why the callback returned no credentials. The message contains no password, unless the callback
/// has put one in its own error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CredentialsError {
    #[error("the `credentials` callback failed: {0}")]
    Failed(Box<dyn Error + Send + Sync>),
    #[error("the `credentials` callback panicked; look for the panic message on stderr")]
    Panicked,
    #[error(
        "the `credentials` callback did not return within {0:?}; check the service that it gets the credentials from, or cache them"
    )]
    Timeout(Duration),
}

impl Credentials {
    pub(crate) fn new<F, A, U, P>(ask: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = Result<(U, P), Box<dyn Error + Send + Sync>>> + Send + 'static,
        U: Into<String>,
        P: Into<String>,
    {
        Self(Arc::new(move || {
            let login = ask();
            Box::pin(async { login.await.map(|(user, password)| (user.into(), password.into())) })
        }))
    }

    /// Runs the callback in its own task, so that a panic ends only that task.
    pub(crate) async fn fetch(&self, time_limit: Duration) -> Result<(String, String), CredentialsError> {
        let ask = Arc::clone(&self.0);
        let task = AbortOnDropHandle::new(tokio::spawn(async move { ask().await }));
        match timeout(time_limit, task).await {
            Ok(Ok(login)) => login.map_err(CredentialsError::Failed),
            Ok(Err(_)) => Err(CredentialsError::Panicked),
            Err(_) => Err(CredentialsError::Timeout(time_limit)),
        }
    }
}
