//! The user's TLS settings ([`Tls`]), and the TLS client that is built from them.

#[cfg(feature = "tls")]
mod certificates;
#[cfg(feature = "tls")]
mod client;
#[cfg(feature = "tls")]
pub(crate) mod config;
#[cfg(feature = "tls")]
pub(crate) mod reloading;
mod settings;

#[cfg(feature = "postgres")]
pub(crate) use self::client::{NO_PROVIDER, crypto_provider};
#[cfg(feature = "tls")]
pub(crate) use self::client::{TlsClient, advice};
#[cfg(feature = "postgres")]
pub(crate) use self::settings::Pem;
pub use self::settings::Tls;
#[cfg(not(feature = "tls"))]
use crate::backend::invalid;
#[cfg(not(feature = "tls"))]
use crate::error::LockError;

/// A stub for builds without the feature `tls`. `new` always fails.
#[cfg(not(feature = "tls"))]
#[derive(Clone)]
#[allow(dead_code, reason = "never made")]
pub(crate) struct TlsClient;

#[cfg(not(feature = "tls"))]
impl TlsClient {
    pub(crate) fn new(_tls: Option<&Tls>) -> Result<Self, LockError> {
        Err(invalid(
            "scheme",
            "this needs TLS, which is not compiled in; in Cargo.toml, add `features = [\"tls-ring\"]` (or \
             `tls-aws-lc-rs`) to `lock-runtime`",
        ))
    }

    pub(crate) async fn connect(
        &self,
        _host: &str,
        _stream: Box<dyn crate::backend::net::stream::Stream>,
    ) -> std::io::Result<Box<dyn crate::backend::net::stream::Stream>> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}

#[cfg(not(feature = "tls"))]
pub(crate) fn advice(_error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    None
}

#[cfg(all(test, not(feature = "tls")))]
mod tests {
    use crate::LockManager;

    #[tokio::test]
    async fn error_without_tls_feature_names_feature() {
        let error = LockManager::connect("rediss://localhost").await.unwrap_err();
        assert!(error.to_string().contains("features = [\"tls-ring\"]"), "{error}");
    }
}
