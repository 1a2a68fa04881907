//! Fuzzes URLs. Connecting must end in time, without a panic, and without revealing the password.
#![no_main]

mod logs;
mod paused;

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use lock_runtime::simulation::{Connecting, Network};
use lock_runtime::{LockError, LockManager, LockManagerBuilder};

/// Marks where the password is inserted into the input.
const PASSWORD: char = '\u{1e}';
/// The password. It is lowercase, because URL parsing lowercases hosts and schemes.
const SECRET: &str = "s3cr3t";
const ENDS_OF_HOSTS: [char; 4] = ['/', '?', '#', '\n'];

fuzz_target!(|data: &[u8]| {
    let Some((&flags, text)) = data.split_first() else {
        return;
    };
    let Ok(text) = std::str::from_utf8(text) else { return };
    // The input must not spell the password itself, also not once the URL parser has stripped it.
    if text.replace(['\t', '\r', '\n'], "").to_lowercase().contains(SECRET) {
        return;
    }
    // The URL parser strips these characters anywhere, so the password's position would be
    // ambiguous.
    let left_out: &[char] = if is_list(flags) {
        &['\t', '\r']
    } else {
        &['\t', '\r', '\n']
    };
    if text.contains(left_out) && text.contains(PASSWORD) {
        return;
    }
    let Some(url) = with_password(text) else { return };
    let (result, logs) = logs::during(|| paused::run(connect(builder(&url, flags))));
    if let Err(error) = result {
        assert_no_password(&chain(&error));
    }
    assert_no_password(&logs);
});

/// Configures `url` as a single URL, or as a Redlock list with one server per line.
fn builder(url: &str, flags: u8) -> LockManagerBuilder {
    let builder = LockManager::builder()
        .network(Arc::new(Nowhere))
        .min_replicas((flags & 1).into());
    if is_list(flags) {
        builder.redlock(url.lines())
    } else {
        builder.url(url)
    }
}

fn is_list(flags: u8) -> bool {
    flags & 2 != 0
}

async fn connect(builder: LockManagerBuilder) -> Result<(), LockError> {
    let shown = format!("{builder:?}");
    assert_no_password(&shown);
    let manager = paused::within_5_s(builder.connect()).await?;
    assert_no_password(&format!("{manager:?}"));
    Ok(())
}

/// Replaces each marker with the password. Returns `None` if a marker is outside the URL's password
/// field and query values, where it would not be a secret.
fn with_password(text: &str) -> Option<String> {
    let mut url = String::new();
    for (index, piece) in text.split(PASSWORD).enumerate() {
        if index > 0 {
            // In a list of servers, the marker belongs to the last line so far.
            let (scheme, rest) = url.lines().last()?.split_once("://")?;
            // `unix:/path/with://in.it` is a path.
            if !scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'+') {
                return None;
            }
            let after_the_user = !rest.contains(ENDS_OF_HOSTS) && rest.contains(':');
            let before_the_host = piece.split(ENDS_OF_HOSTS).next()?.contains('@');
            let in_the_query = rest.split_once('?').is_some_and(|(_, query)| {
                !query.contains('#') && query.rsplit('&').next().is_some_and(|last| last.contains('='))
            });
            if url.ends_with('\n') || !(after_the_user && before_the_host || in_the_query) {
                return None;
            }
            url.push_str(SECRET);
        }
        url.push_str(piece);
    }
    Some(url)
}

fn chain(error: &LockError) -> String {
    let mut text = format!("{error} {error:?}");
    let mut source = std::error::Error::source(error);
    while let Some(error) = source {
        text += &format!(" {error} {error:?}");
        source = error.source();
    }
    text
}

fn assert_no_password(text: &str) {
    assert!(
        !text.to_lowercase().contains(SECRET),
        "the password is revealed: {text}"
    );
}

/// A network without any server.
struct Nowhere;

impl Network for Nowhere {
    fn connect<'a>(&'a self, _host: &'a str, _port: u16) -> Connecting<'a> {
        Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) })
    }
}
