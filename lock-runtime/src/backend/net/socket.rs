//! Opens TCP and Unix sockets to servers.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::future::select_ok;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, lookup_host};

use super::stream::Stream;

pub(crate) enum TcpError {
    UnknownHost(io::Error),
    Unreachable(io::Error),
}

/// Connects to all addresses of `host` concurrently, and returns the first connection that
/// succeeds.
pub(crate) async fn tcp(host: &str, port: u16) -> Result<Box<dyn Stream>, TcpError> {
    let addresses = lookup_host((host, port)).await.map_err(TcpError::UnknownHost)?;
    let connecting: Vec<_> = addresses.map(|address| Box::pin(TcpStream::connect(address))).collect();
    if connecting.is_empty() {
        return Err(TcpError::UnknownHost(io::Error::other("it has no address")));
    }
    let (stream, _) = select_ok(connecting).await.map_err(TcpError::Unreachable)?;
    set_keepalive(&stream).map_err(TcpError::Unreachable)?;
    Ok(Box::new(stream))
}

/// Sets the options that make a dead connection fail within seconds. Without them it takes minutes.
fn set_keepalive(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(10)))?;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket.set_tcp_user_timeout(Some(Duration::from_secs(5)))?;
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
