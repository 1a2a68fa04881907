//! [`Delay`]: a proxy that only adds latency.
//!
//! tokio's timers count milliseconds, so this one has threads that sleep. It holds the replies back
//! for the whole round trip, which costs half the thread switches of delaying both directions.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::num::NonZero;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const BUFFER_BYTES: usize = 64 * 1024;

pub(crate) struct Delay {
    port: u16,
    /// The thread that accepts connections ends when this is gone.
    alive: Option<Arc<()>>,
}

impl Delay {
    /// Starts a proxy for a port of 127.0.0.1.
    pub(crate) fn start(upstream: u16, rtt: Duration) -> io::Result<Delay> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        let alive = Arc::new(());
        let owner = Arc::downgrade(&alive);
        thread::spawn(move || {
            for client in listener.incoming().take_while(|_| owner.strong_count() > 0) {
                // A failure closes the connection, which its client reports.
                thread::spawn(move || forward(&client?, upstream, rtt));
            }
        });
        let alive = Some(alive);
        Ok(Delay { port, alive })
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        self.alive = None;
        // Wakes the thread that accepts.
        drop(TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)));
    }
}

fn forward(client: &TcpStream, upstream: u16, rtt: Duration) -> io::Result<()> {
    let server = &TcpStream::connect((Ipv4Addr::LOCALHOST, upstream))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    // By default, Linux lets each sleep last 50 µs longer.
    rustix::thread::set_current_timer_slack(Some(NonZero::<u64>::MIN))?;
    let (sent, in_flight) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut server = server;
            let ended = read_all(client, |request| server.write_all(request));
            ended.and(server.shutdown(Shutdown::Both))
        });
        scope.spawn(move || {
            let send = |reply: &[u8]| sent.send((Instant::now() + rtt, reply.to_vec()));
            read_all(server, |reply| send(reply).map_err(io::Error::other))
        });
        let mut client = client;
        let ended = in_flight.into_iter().try_for_each(|(arrival, reply)| {
            thread::sleep(arrival.saturating_duration_since(Instant::now()));
            client.write_all(&reply)
        });
        ended.and(client.shutdown(Shutdown::Both))
    })
}

fn read_all(mut from: &TcpStream, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            length => take(&buffer[..length])?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_takes_the_round_trip_and_an_end_is_passed_on() -> io::Result<()> {
        const RTT: Duration = Duration::from_millis(30);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let delay = Delay::start(listener.local_addr()?.port(), RTT)?;
        let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, delay.port()))?;
        let began = Instant::now();
        client.write_all(b"ping")?;
        let (mut server, _) = listener.accept()?;
        let mut request = [0; 4];
        server.read_exact(&mut request)?;
        server.write_all(&request)?;
        drop(server);
        assert_eq!(io::read_to_string(client)?, "ping");
        assert!(began.elapsed() >= RTT);
        Ok(())
    }
}
