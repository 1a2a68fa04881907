//! Child processes that die with the test process, and signals to them.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Write as _};
use std::ops::{Deref, DerefMut};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use crate::eventually_blocking;

/// The timeout for a process to write a line or to exit.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A child process. It is killed when this is dropped, or when the test process dies.
#[derive(Debug)]
pub struct Owned(Child);

impl Owned {
    /// Starts a command made by [`command`].
    pub fn spawn(command: Command) -> Owned {
        let (reply, child) = mpsc::channel();
        spawner().send((command, reply)).expect("the spawning thread lives");
        let child = child.recv().expect("the spawning thread replies");
        Owned(child.unwrap_or_else(|error| panic!("cannot start a child process: {error}")))
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// The child, for its pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.0
    }

    /// Pauses the process with SIGSTOP. Its sockets stay open.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// SIGTERM, which asks the process to stop gracefully.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Kills the process, and waits until it is gone.
    pub fn kill(&mut self) {
        // An error means that it has exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    /// How the process ended, if it did.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("waitpid works for a child of ours")
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.0);
        rustix::process::kill_process(pid, signal).expect("a child that was not reaped can be signalled");
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        self.kill();
    }
}

/// An [`Owned`] process that reads lines from the test and writes lines for it.
#[derive(Debug)]
pub struct Piped {
    process: Owned,
    /// What it has written so far.
    written: Arc<Mutex<Vec<String>>>,
    /// The thread that reads the process's output, until that ends.
    reader: JoinHandle<()>,
    /// The number of lines that [`Piped::line`] has returned.
    given: usize,
}

impl Piped {
    /// Starts a command made by [`command`], with pipes for its standard input and output.
    pub fn spawn(mut command: Command) -> Piped {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Owned::spawn(command);
        let output = BufReader::new(process.child().stdout.take().expect("its output is a pipe"));
        let written: Arc<Mutex<Vec<String>>> = Arc::default();
        let lines = Arc::clone(&written);
        let reader = thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                lines.lock().unwrap().push(line);
            }
        });
        Piped {
            process,
            written,
            reader,
            given: 0,
        }
    }

    /// Waits for its next line. Returns an empty string when its output has ended.
    pub fn line(&mut self) -> String {
        let mut next = None;
        eventually_blocking("the process writes a line", TIMEOUT, || {
            let has_ended = self.reader.is_finished();
            next = self.written.lock().unwrap().get(self.given).cloned();
            next.is_some() || has_ended
        });
        self.given += 1;
        next.unwrap_or_default()
    }

    /// All lines that it has written.
    pub fn lines(&self) -> Vec<String> {
        self.written.lock().unwrap().clone()
    }

    /// Writes a line to its standard input.
    pub fn write_line(&mut self, line: &str) {
        let input = self.process.child().stdin.as_mut().expect("its input has not ended");
        writeln!(input, "{line}").unwrap();
    }

    /// Closes its standard input, and waits for it to exit. Returns its status and its unread
    /// lines.
    pub fn finish(mut self) -> (ExitStatus, Vec<String>) {
        drop(self.process.child().stdin.take());
        let mut status = None;
        eventually_blocking("the process ends", TIMEOUT, || {
            status = self.process.ended();
            status.is_some()
        });
        self.reader.join().unwrap();
        let rest = self.written.lock().unwrap().iter().skip(self.given).cloned().collect();
        (status.expect("it has ended"), rest)
    }
}

impl Deref for Piped {
    type Target = Owned;

    fn deref(&self) -> &Owned {
        &self.process
    }
}

impl DerefMut for Piped {
    fn deref_mut(&mut self) -> &mut Owned {
        &mut self.process
    }
}

/// A command for `program`. If `setpriv` (util-linux) is installed, the kernel kills the program
/// when this process dies.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let Some(setpriv) = find_program("setpriv") else {
        return Command::new(program);
    };
    let mut command = Command::new(setpriv);
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    // Use a separate process group, because the kernel resumes the stopped processes of an orphaned group.
    command.process_group(0);
    command
}

/// The full path of an installed program.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|folder| folder.join(name))
        .find(|program| program.is_file())
}

type Spawn = (Command, mpsc::Sender<std::io::Result<Child>>);

/// The thread that starts all children. The kernel kills a child when the thread that forked it
/// ends, so this thread never ends.
fn spawner() -> &'static mpsc::Sender<Spawn> {
    static SPAWNER: OnceLock<mpsc::Sender<Spawn>> = OnceLock::new();
    SPAWNER.get_or_init(|| {
        let (sender, orders) = mpsc::channel::<Spawn>();
        thread::Builder::new()
            .name("spawner".into())
            .spawn(move || {
                for (mut command, reply) in orders {
                    let _ = reply.send(command.spawn());
                }
            })
            .expect("a thread can be started");
        sender
    })
}
