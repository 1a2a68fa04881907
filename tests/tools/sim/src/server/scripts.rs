//! EVAL and EVALSHA, and patches that put a bug into a script.

use std::sync::Arc;
use std::time::Duration;

use redis::Script;

use super::lua::{self, Exit};
use super::resp::Reply;
use super::{Server, commands};

/// A change that a server makes in each script that it receives. Tests use it to show that the
/// simulation finds a bug.
#[derive(Debug, Clone, Copy)]
pub struct Patch {
    /// The text to replace, wherever it occurs.
    pub from: &'static str,
    /// The replacement text.
    pub to: &'static str,
}

impl Server {
    pub(super) fn eval(&mut self, source: &[u8], rest: &[Vec<u8>], at: Duration) -> Reply {
        let mut source = String::from_utf8_lossy(source);
        // Hash before patching, because the client's `EVALSHA` uses the hash of the original.
        let hash = Script::new(&source).get_hash().to_owned();
        if let Some(patch) = self.patch.filter(|patch| source.contains(patch.from)) {
            source = source.replace(patch.from, patch.to).into();
            self.has_patched = true;
        }
        self.scripts.insert(hash.clone(), source.into());
        self.evalsha(&hash, rest, at)
    }

    /// Runs a cached script. `rest` holds the key count, the keys and the arguments.
    pub(super) fn evalsha(&mut self, hash: &str, rest: &[Vec<u8>], at: Duration) -> Reply {
        let split = rest
            .split_first()
            .and_then(|(count, words)| words.split_at_checked(usize::try_from(commands::integer(count).ok()?).ok()?));
        let Some((keys, arguments)) = split else {
            return Reply::error("ERR Number of keys can't be greater than number of args");
        };
        let Some(source) = self.scripts.get(hash).map(Arc::clone) else {
            return Reply::error("NOSCRIPT No matching script. Please use EVAL.");
        };
        let error = match lua::run(&mut self.view(at), &source, keys, arguments) {
            Ok(Exit::Returned(reply)) => return reply,
            Ok(Exit::Raised(error)) => error,
            Err(error) => {
                // An error reply has only one line.
                let error = format!("ERR {error}").replace('\n', " ");
                self.log.defects.push(format!("script {hash}: {error}"));
                error
            }
        };
        // A real server reports the script's line number instead of 0.
        Reply::Error(if self.version.is_before_7() {
            format!("ERR Error running script (call to f_{hash}): @user_script:0: {error}")
        } else {
            format!("{error} script: {hash}, on @user_script:0.")
        })
    }
}
