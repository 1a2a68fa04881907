//! Opens TCP and Unix sockets to servers.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::future::select_ok;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::resolver::Resolver;
use super::stream::Stream;

pub(crate) enum TcpError {
    UnknownHost(io::Error),
    Unreachable(io::Error),
}

/// The TCP options that detect a dead connection.
#[derive(Clone, Copy)]
#[cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, reason = "other systems lack some options")
)]
pub(crate) struct Keepalive {
    /// How long a connection is idle before the first probe. `None` turns probes off.
    pub(crate) idle: Option<Duration>,
    /// The time between probes. `None` is the system's default.
    pub(crate) interval: Option<Duration>,
    /// After this many unanswered probes, the connection is closed. `None` is the system's default.
    pub(crate) count: Option<u32>,
    /// On Linux, the connection is closed if sent data stays unacknowledged for this long. Zero is
    /// the system's default.
    pub(crate) user_timeout: Duration,
}

impl Default for Keepalive {
    fn default() -> Self {
        Self {
            idle: Some(Duration::from_secs(10)),
            interval: None,
            count: None,
            user_timeout: Duration::from_secs(5),
        }
    }
}

/// Connects to all addresses of `host` concurrently, and returns the first connection that
/// succeeds.
pub(crate) async fn tcp(
    resolver: &Resolver,
    host: &str,
    port: u16,
    keepalive: Keepalive,
) -> Result<Box<dyn Stream>, TcpError> {
    let addresses = resolver.resolve(host).await.map_err(TcpError::UnknownHost)?;
    let connecting = addresses.into_iter().map(|mut address| {
        address.set_port(port);
        Box::pin(TcpStream::connect(address))
    });
    let (stream, _) = select_ok(connecting).await.map_err(TcpError::Unreachable)?;
    set_keepalive(&stream, keepalive).map_err(TcpError::Unreachable)?;
    Ok(Box::new(stream))
}

/// Sets the options that make a dead connection fail within seconds. Without them it takes minutes.
fn set_keepalive(stream: &TcpStream, keepalive: Keepalive) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    if let Some(idle) = keepalive.idle {
        let probes = TcpKeepalive::new().with_time(idle);
        #[cfg(any(target_os = "linux", target_os = "freebsd", target_os = "macos", windows))]
        let probes = {
            let probes = keepalive.interval.into_iter().fold(probes, TcpKeepalive::with_interval);
            keepalive.count.into_iter().fold(probes, TcpKeepalive::with_retries)
        };
        socket.set_tcp_keepalive(&probes)?;
    }
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket.set_tcp_user_timeout(Some(keepalive.user_timeout))?;
    Ok(())
}

#[cfg(unix)]
pub(crate) async fn unix(path: &Path) -> io::Result<Box<dyn Stream>> {
    Ok(Box::new(tokio::net::UnixStream::connect(path).await?))
}

/// Never called, because Unix socket URLs are rejected on this platform.
#[cfg(not(unix))]
pub(crate) async fn unix(_path: &Path) -> io::Result<Box<dyn Stream>> {
    Err(io::ErrorKind::Unsupported.into())
}
