//! The child process that tests start: `test-child ROLE ARGUMENTS…`. The role selects a module.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on fails, and says why"
)]

mod cache;
mod connect;
mod contend;
mod exit;
mod fork;
mod lock;
mod nested;
mod optional;
mod periodic;
mod queue;
mod replace;
mod stores;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["cache", url, folder] => cache::run(url, folder.as_ref()),
        ["connect", ref arguments @ ..] => connect::run(arguments),
        ["contend", ref arguments @ ..] => contend::run(arguments),
        ["cron", url, expression, log] => periodic::cron(url, expression, log),
        ["exit", ref arguments @ ..] => exit::run(arguments),
        ["etcd"] => stores::serve_etcd(),
        ["fork", url] => fork::run(url),
        #[cfg(feature = "fast-rng")]
        ["fork-twice", url] => fork::run_twice(url),
        ["kubernetes"] => stores::serve_kubernetes(),
        ["lock", ref arguments @ ..] => lock::run(arguments),
        ["mysql"] => stores::serve_mysql(),
        ["nested", url] => nested::run(url),
        ["optional", url] => optional::run(url),
        ["periodic", ref arguments @ ..] => periodic::run(arguments),
        ["queue", ref arguments @ ..] => queue::run(arguments),
        ["replace", url] => replace::run(url),
        #[cfg(feature = "sqlite")]
        ["sqlite", database, log] => stores::contend_on_sqlite(database, log),
        _ => panic!(
            "usage: cache | connect | contend | cron | etcd | exit | fork | fork-twice | kubernetes | lock | mysql | nested | optional | periodic | queue | replace | sqlite, and its arguments"
        ),
    }
}
