//! Writes several requests at once.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::backend::transport::Stream;

/// With fewer requests in flight, each one is written at once: few gain nothing by waiting for others.
const MAX_UNBATCHED: usize = 4;

/// Delays a write by one turn of its runtime while many requests are in flight. So the requests of this turn are written
/// together: a write costs more than the rest of a request.
pub(super) struct BatchingStream {
    stream: Box<dyn Stream>,
    in_flight: Arc<AtomicUsize>,
    is_delayed: bool,
}

impl BatchingStream {
    pub(super) fn new(stream: Box<dyn Stream>, in_flight: Arc<AtomicUsize>) -> Self {
        Self {
            stream,
            in_flight,
            is_delayed: false,
        }
    }
}

impl AsyncWrite for BatchingStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !self.is_delayed && self.in_flight.load(Ordering::Relaxed) > MAX_UNBATCHED {
            self.is_delayed = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        self.is_delayed = false;
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl AsyncRead for BatchingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}
