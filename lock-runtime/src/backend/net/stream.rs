//! The byte streams between this process and a server: from the operating system, or from a
//! simulated network.

use std::io;
use std::pin::Pin;

use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// The future that [`Network::connect`] returns.
pub type Connecting<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send + 'a>>;

/// A simulated network, for tests. A manager that uses one has no background thread: it runs on the
/// runtime of its callers and uses their clock, which may be paused.
pub trait Network: Send + Sync + 'static {
    /// Opens a stream to `port` of `host`.
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a>;
}
