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

/// The longest that a process may take to write a line or to end; far beyond what a loaded machine
/// needs.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A child process of ours: killed and reaped on drop, and by the kernel when the test process
/// dies.
#[derive(Debug)]
pub struct Owned(Child);

impl Owned {
    /// Starts a command made by [`command`].
    ///
    /// # Panics
    /// When the program cannot be started.
    #[must_use]
    pub fn spawn(command: Command) -> Owned {
        let (reply, child) = mpsc::channel();
        spawner().send((command, reply)).expect("the spawning thread lives");
        let child = child.recv().expect("the spawning thread answers");
        Owned(child.unwrap_or_else(|error| panic!("cannot start a child process: {error}")))
    }

    /// The process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// The child, for its pipes.
    pub fn child(&mut self) -> &mut Child {
        &mut self.0
    }

    /// SIGSTOP: the process is paused, its sockets stay open.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// SIGTERM, which asks the process to stop gracefully.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) {
        // Fails when it is gone already, which is what we want.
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
    /// Ends with the process's output.
    reader: JoinHandle<()>,
    /// How many lines [`Piped::line`] has given.
    given: usize,
}

impl Piped {
    /// Starts a command made by [`command`], with pipes for its standard input and output.
    ///
    /// # Panics
    /// When the program cannot be started.
    #[must_use]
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

    /// The next line that it writes; empty when its output has ended.
    ///
    /// # Panics
    /// When it writes none in time.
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
    ///
    /// # Panics
    /// Never.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.written.lock().unwrap().clone()
    }

    /// Writes a line to its standard input.
    ///
    /// # Panics
    /// When the process does not read any more.
    pub fn write_line(&mut self, line: &str) {
        let input = self.process.child().stdin.as_mut().expect("its input has not ended");
        writeln!(input, "{line}").unwrap();
    }

    /// Ends its standard input, and waits until the process has ended. How it ended, and the lines
    /// that [`Piped::line`] has not given.
    ///
    /// # Panics
    /// When it does not end in time.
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

/// A command for `program` which, where `setpriv` (util-linux) is installed, asks the kernel to
/// kill it when this process dies and then becomes the program (the process id stays).
#[must_use]
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let Some(setpriv) = find_program("setpriv") else {
        return Command::new(program);
    };
    let mut command = Command::new(setpriv);
    command.args(["--pdeathsig", "KILL", "--"]).arg(program);
    // In a group of its own: the kernel wakes the stopped processes of a group whose shell has
    // ended.
    command.process_group(0);
    command
}

/// The full path of an installed program.
#[must_use]
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path)
        .map(|folder| folder.join(name))
        .find(|program| program.is_file())
}

type Spawn = (Command, mpsc::Sender<std::io::Result<Child>>);

/// The thread that starts all children. The kernel's "parent" is the thread that forked, and a
/// test's thread ends long before the process does; this one never ends.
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
