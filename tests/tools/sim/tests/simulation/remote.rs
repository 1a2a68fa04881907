//! One simulated server with the real scripts, for tests with a paused clock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_runtime::simulation::{Connecting, Network, Stream};
use lock_sim::server::{Server, ServerClock, resp};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{Instant, sleep, sleep_until};

/// A server at a fixed round-trip time.
#[derive(Clone)]
pub(crate) struct Remote {
    server: Arc<Mutex<Server>>,
    started: Instant,
    rtt: Duration,
    stalled_until: Arc<Mutex<Instant>>,
}

impl Network for Remote {
    fn connect<'a>(&'a self, _host: &'a str, _port: u16) -> Connecting<'a> {
        let (ours, theirs) = duplex(1 << 20);
        tokio::spawn(self.clone().serve(ours));
        Box::pin(async move {
            sleep(self.rtt).await;
            Ok(Box::new(theirs) as Box<dyn Stream>)
        })
    }
}

impl Remote {
    pub(crate) fn new(name: &str, rtt: Duration) -> Self {
        let mut server = Server::new(name, ServerClock::default());
        server.start(Duration::ZERO);
        let (server, started) = (Arc::new(Mutex::new(server)), Instant::now());
        let stalled_until = Arc::new(Mutex::new(started));
        Self {
            server,
            started,
            rtt,
            stalled_until,
        }
    }

    /// Runs no command for `time`.
    pub(crate) fn stall(&self, time: Duration) {
        *self.stalled_until.lock().unwrap() = Instant::now() + time;
    }

    async fn serve(self, stream: DuplexStream) {
        let (mut incoming, mut outgoing) = split(stream);
        let ((sent, mut commands), (outbox, mut output)) = (unbounded_channel(), unbounded_channel());
        let (replied, mut replies) = unbounded_channel::<(Instant, Vec<u8>)>();
        let (session, arrival) = (self.server.lock().unwrap().connect(outbox), || {
            Instant::now() + self.rtt / 2
        });
        let read = async {
            let mut buffer = Vec::new();
            while let Ok(1..) = incoming.read_buf(&mut buffer).await {
                while let Ok(Some(command)) = resp::next_command(&mut buffer) {
                    sent.send((arrival(), command)).unwrap();
                }
            }
        };
        let execute = async {
            while let Some((at, command)) = commands.recv().await {
                sleep_until(at).await;
                let stalled_until = *self.stalled_until.lock().unwrap();
                if stalled_until > Instant::now() {
                    sleep_until(stalled_until).await;
                }
                let mut server = self.server.lock().unwrap();
                server.handle(session, &command, self.started.elapsed());
                server.executions.clear();
            }
        };
        let reply = async {
            while let Some(bytes) = output.recv().await {
                replied.send((arrival(), bytes)).unwrap();
            }
        };
        let write = async {
            while let Some((at, bytes)) = replies.recv().await {
                sleep_until(at).await;
                drop(outgoing.write_all(&bytes).await);
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = execute => {}
            () = reply => {}
            () = write => {}
        }
    }
}
