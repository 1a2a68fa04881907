//! The socket between the wrapper and the watchdog.
//!
//! It is the watchdog's stdin, because safe Rust cannot take ownership of any other inherited
//! descriptor. The real stdin travels through it.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal};

pub(super) struct Channel(tokio::net::UnixStream);

#[derive(Debug, Clone, Copy)]
pub(super) enum Message {
    /// To the watchdog: when the lease ends. The time is absolute, so a late message extends
    /// nothing.
    Deadline(Duration),
    /// To the watchdog: start the command.
    Start { fence: u64 },
    /// To the watchdog: pass this signal on.
    Forward(Signal),
    /// To the wrapper: the command runs.
    Started(Pid),
    /// To the wrapper: no process of the command is left.
    Ended(Outcome),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    Exited {
        code: u8,
        /// True if processes of the command were still running, and were stopped.
        has_left_behind: bool,
    },
    /// The watchdog stopped the command, because the lease was about to expire.
    Stopped,
    /// Too little of the lease was left to start the command.
    TooLate,
    NotExecuted {
        errno: i32,
    },
}

/// A tag and a number. The kernel does not split a write that is this small.
type Frame = [u8; 9];

impl Channel {
    /// Returns the wrapper's end, and the stdin for the watchdog.
    pub(super) fn to_watchdog() -> io::Result<(Self, OwnedFd)> {
        let (ours, theirs) = UnixStream::pair()?;
        let stdin = io::stdin();
        let descriptors = [stdin.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        attached.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(&ours, &[IoSlice::new(&[0])], &mut attached, SendFlags::empty())?;
        Ok((Self::new(ours)?, theirs.into()))
    }

    /// Returns the watchdog's end, and the stdin for the command.
    pub(super) fn to_wrapper() -> io::Result<(Self, OwnedFd)> {
        let socket = io::stdin().as_fd().try_clone_to_owned()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        recvmsg(
            &socket,
            &mut [IoSliceMut::new(&mut [0])],
            &mut attached,
            RecvFlags::empty(),
        )?;
        let stdin = attached.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        let stdin = stdin.ok_or_else(|| io::Error::other("the watchdog did not receive stdin"))?;
        fcntl_setfd(&stdin, FdFlags::CLOEXEC)?;
        Ok((Self::new(socket.into())?, stdin))
    }

    fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        tokio::net::UnixStream::from_std(socket).map(Self)
    }

    /// Drops the message if the other process is dead or has long stopped reading. To wait for it
    /// would keep this process from killing the command.
    pub(super) fn send(&self, message: Message) {
        // Tokio's `try_write` would also fail until the runtime has polled the socket.
        let _ = rustix::io::write(&self.0, &message.encode());
    }

    /// Returns `None` if the other process is gone. Cancel safe.
    pub(super) async fn receive(&self) -> Option<Message> {
        let mut frame = Frame::default();
        loop {
            self.0.readable().await.ok()?;
            match self.0.try_read(&mut frame) {
                Ok(length) if length == frame.len() => return Message::decode(frame),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(_) | Err(_) => return None,
            }
        }
    }
}

impl Message {
    fn encode(self) -> Frame {
        let (tag, number): (u8, u64) = match self {
            Self::Deadline(time) => (0, time.as_millis().try_into().unwrap_or_default()),
            Self::Start { fence } => (1, fence),
            Self::Forward(signal) => (2, signal.as_raw().unsigned_abs().into()),
            Self::Started(pid) => (3, pid.as_raw_nonzero().get().unsigned_abs().into()),
            Self::Ended(Outcome::Exited { code, has_left_behind }) => {
                (if has_left_behind { 8 } else { 4 }, code.into())
            }
            Self::Ended(Outcome::Stopped) => (5, 0),
            Self::Ended(Outcome::TooLate) => (6, 0),
            Self::Ended(Outcome::NotExecuted { errno }) => (7, errno.unsigned_abs().into()),
        };
        let mut frame = [tag; size_of::<Frame>()];
        frame[1..].copy_from_slice(&number.to_le_bytes());
        frame
    }

    fn decode([tag, number @ ..]: Frame) -> Option<Self> {
        let number = u64::from_le_bytes(number);
        let signed = i32::try_from(number).ok();
        Some(match tag {
            0 => Self::Deadline(Duration::from_millis(number)),
            1 => Self::Start { fence: number },
            2 => Self::Forward(Signal::from_named_raw(signed?)?),
            3 => Self::Started(Pid::from_raw(signed?)?),
            4 | 8 => Self::Ended(Outcome::Exited {
                has_left_behind: tag == 8,
                code: number.try_into().ok()?,
            }),
            5 => Self::Ended(Outcome::Stopped),
            6 => Self::Ended(Outcome::TooLate),
            7 => Self::Ended(Outcome::NotExecuted { errno: signed? }),
            _ => return None,
        })
    }
}
