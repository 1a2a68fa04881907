//! A process that acquires the lock `job`, prints `held`, and waits for the end of its input. It
//! then drops the lock and exits at once, in the way that its first argument names.

use std::io::Read as _;
use std::process::Stdio;
use std::time::Duration;

use lock_runtime::{LockError, LockGuard, LockManager, distributed_lock};
use tokio::runtime::{Builder, Runtime};

/// Longer than any test takes.
const TTL: Duration = Duration::from_secs(600);

pub(crate) fn run(arguments: &[&str]) {
    let [how, url] = *arguments else {
        panic!("usage: HOW URL");
    };
    match how {
        "main on one thread" => one_thread().block_on(async { drop(held(url).await) }),
        "main on several threads" => several_threads().block_on(async { drop(held(url).await) }),
        "a call that is given up" => several_threads().block_on(async {
            let locks = LockManager::connect(url).await.unwrap();
            let call = job(&locks);
            tokio::select! {
                _ = call => panic!("its body never ends"),
                () = until_held_and_input_ends(&locks) => {}
            }
        }),
        "a task that ends with its runtime" => {
            let runtime = several_threads();
            runtime.block_on(async {
                let guard = held(url).await;
                // Wait until a worker thread has polled the task.
                let begun = std::sync::Arc::new(tokio::sync::Notify::new());
                let begins = std::sync::Arc::clone(&begun);
                tokio::spawn(async move {
                    let _guard = guard;
                    begins.notify_one();
                    std::future::pending::<()>().await;
                });
                begun.notified().await;
            });
        }
        "a thread without a runtime" => {
            let runtime = one_thread();
            let guard = runtime.block_on(held(url));
            drop(runtime);
            drop(guard);
        }
        // The main thread never sends a request.
        "exit after another thread's drop" => several_threads().block_on(async {
            let locks = LockManager::connect_lazy(url).unwrap();
            let job = async move { drop(hold(&locks).await) };
            tokio::spawn(job).await.unwrap();
            std::process::exit(0);
        }),
        "exit in the middle of a task" => several_threads().block_on(async {
            let guard = held(url).await;
            let exits = async move {
                drop(guard);
                std::process::exit(0);
            };
            tokio::spawn(exits).await.unwrap();
        }),
        "exit after a call" => one_thread().block_on(async {
            call_that_may_wait(url).await;
            std::process::exit(0);
        }),
        "SIGSTOP after a call" => one_thread().block_on(async {
            let mut stop = std::process::Command::new("sh");
            stop.args(["-c", "read line; kill -STOP $PPID"]).stdin(Stdio::piped());
            let mut stop = stop.spawn().unwrap();
            call_that_may_wait(url).await;
            // `wait` closes the shell's input, and the shell then stops this process.
            stop.wait().unwrap();
        }),
        "a panic" => {
            let _guard = one_thread().block_on(held(url));
            panic!("the test wants it");
        }
        _ => panic!("no such way to end: {how}"),
    }
}

fn one_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn several_threads() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

/// Holds the lock until a line of input arrives. A call with `wait` returns before the server has
/// confirmed its release.
async fn call_that_may_wait(url: &str) {
    let locks = LockManager::connect(url).await.unwrap();
    let body = async {
        println!("held");
        std::io::stdin().read_line(&mut String::new()).unwrap();
    };
    locks.lock("job").ttl(TTL).wait(TTL).run(body).await.unwrap();
    // Dropping the manager would complete the release, and hide what the exit does.
    std::mem::forget(locks);
}

/// Acquires the lock, and returns it when the input has ended.
async fn held(url: &str) -> LockGuard {
    hold(&LockManager::connect(url).await.unwrap()).await
}

async fn hold(locks: &LockManager) -> LockGuard {
    let guard = locks.lock("job").ttl(TTL).acquire().await.unwrap();
    print_and_wait();
    guard
}

#[distributed_lock(key = "job", ttl = "10m", manager = locks)]
async fn job(locks: &LockManager) -> Result<(), LockError> {
    std::future::pending().await
}

/// Waits until the lock is held and the input has ended.
async fn until_held_and_input_ends(locks: &LockManager) {
    while locks.inspect("job").await.unwrap().is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    print_and_wait();
}

/// Blocks the thread on purpose, so that no other task runs meanwhile.
fn print_and_wait() {
    println!("held");
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}
