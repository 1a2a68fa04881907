//! Connects a client process to the simulated network.
//!
//! The process talks through a pipe to a turmoil host, which acts as its kernel. The kernel keeps
//! receiving data while the process is paused.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use lock_runtime::simulation::{Connecting, Network, Stream};
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::sync::{mpsc, oneshot};
use turmoil::net::TcpStream;

/// The size of a socket buffer, in bytes.
const BUFFER: usize = 64 * 1024;

/// A process's request for a connection.
struct Connect {
    host: String,
    port: u16,
    reply: oneshot::Sender<io::Result<DuplexStream>>,
}

/// The process's end of the channel to its kernel.
struct Connector(mpsc::UnboundedSender<Connect>);

/// Stores the kernel's end of the `Connector` channel until the kernel starts.
#[derive(Clone, Default)]
pub(super) struct Socket(Arc<Mutex<Option<mpsc::UnboundedReceiver<Connect>>>>);

impl Socket {
    /// The network for a new process. The kernel takes the other end when it starts.
    pub(super) fn open(&self) -> Arc<dyn Network> {
        let (requests, incoming) = mpsc::unbounded_channel();
        *self.slot() = Some(incoming);
        Arc::new(Connector(requests))
    }

    fn slot(&self) -> std::sync::MutexGuard<'_, Option<mpsc::UnboundedReceiver<Connect>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Network for Connector {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> Connecting<'a> {
        Box::pin(async move {
            let (reply, replied) = oneshot::channel();
            let host = host.to_owned();
            let gone = || io::Error::from(io::ErrorKind::NetworkDown);
            self.0.send(Connect { host, port, reply }).map_err(|_| gone())?;
            let stream = replied.await.map_err(|_| gone())??;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

/// A client's host: it opens connections, and copies their bytes.
pub(super) async fn kernel(socket: Socket) -> turmoil::Result {
    let incoming = socket.slot().take();
    if let Some(mut incoming) = incoming {
        while let Some(request) = incoming.recv().await {
            tokio::task::spawn_local(carry(request));
        }
    }
    // The process has exited, but its host must keep running.
    std::future::pending().await
}

async fn carry(mut request: Connect) {
    let connected = tokio::select! {
        biased;
        // The caller was cancelled.
        () = request.reply.closed() => return,
        connected = TcpStream::connect((request.host.as_str(), request.port)) => connected,
    };
    match connected {
        Err(error) => drop(request.reply.send(Err(error))),
        Ok(mut stream) => {
            let (ours, mut theirs) = duplex(BUFFER);
            if request.reply.send(Ok(ours)).is_ok() {
                // Ignore errors, because both ends are closed either way.
                let _ = copy_bidirectional(&mut stream, &mut theirs).await;
            }
        }
    }
}
