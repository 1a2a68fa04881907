//! The network side of a simulated server.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Notify, mpsc};
use turmoil::net::{TcpListener, TcpStream};

use crate::server::{Server, resp};

/// Where every server listens.
pub(super) const PORT: u16 = 6379;

/// A server that can be frozen.
#[derive(Clone)]
pub(super) struct Host {
    server: Arc<Mutex<Server>>,
    /// Whether the server is frozen. tokio's `watch` would wake tasks in a nondeterministic order.
    frozen: Arc<(AtomicBool, Notify)>,
}

impl Host {
    pub(super) fn new(server: Server) -> Self {
        Self {
            server: Arc::new(Mutex::new(server)),
            frozen: Arc::default(),
        }
    }

    /// Locks the server. Do not hold the guard across an await.
    pub(super) fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops or resumes the execution of commands.
    pub(super) fn freeze(&self, frozen: bool) {
        let (state, changed) = &*self.frozen;
        state.store(frozen, Ordering::Relaxed);
        changed.notify_waiters();
    }

    async fn thawed(&self) {
        let (state, changed) = &*self.frozen;
        while state.load(Ordering::Relaxed) {
            changed.notified().await;
        }
    }

    /// Runs the server until it crashes.
    pub(super) async fn serve(self) -> turmoil::Result {
        self.server().start(turmoil::sim_elapsed().unwrap_or_default());
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)).await?;
        loop {
            let (stream, _) = listener.accept().await?;
            tokio::task::spawn_local(self.clone().connection(stream));
        }
    }

    async fn connection(self, stream: TcpStream) {
        let (mut incoming, mut outgoing) = stream.into_split();
        let (outbox, mut replies) = mpsc::unbounded_channel::<Vec<u8>>();
        let id = self.server().connect(outbox);
        tokio::task::spawn_local(async move {
            while let Some(bytes) = replies.recv().await {
                if outgoing.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        });
        let mut buffer = Vec::new();
        let mut chunk = [0; 4096];
        while let Ok(read @ 1..) = incoming.read(&mut chunk).await {
            buffer.extend_from_slice(&chunk[..read]);
            // After a freeze, the server executes buffered commands even if the client has timed out.
            while let Ok(Some(command)) = resp::next_command(&mut buffer) {
                self.thawed().await;
                let now = turmoil::sim_elapsed().unwrap_or_default();
                self.server().handle(id, &command, now);
            }
        }
        self.server().disconnect(id);
    }
}
