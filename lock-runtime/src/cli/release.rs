//! `release`: takes a lock away from its holder.

use std::io::{self, IsTerminal, Write};

use super::holders::{Held, owner_and_others, say_free};
use super::output::{Output, duration};
use super::target::Target;
use super::{CliError, Outcome};

pub(super) async fn run(target: &Target, key: &str, yes: bool, output: &mut Output) -> Result<Outcome, CliError> {
    let held = match &target.find(key).await?[..] {
        [] => {
            say_free(target, key);
            return Ok(Outcome::Nothing);
        }
        [held] => held.clone(),
        several => {
            let names: Vec<_> = several.iter().map(|held| format!("{:?}", held.namespace)).collect();
            return Err(CliError::Usage(format!(
                "{key:?} is held in several namespaces; write `--namespace` with one of {}",
                names.join(", ")
            )));
        }
    };
    if yes && held.holder.key().as_str() != key {
        // The lock `shop:1` may be free, and another one is `1` in the namespace `shop:`.
        return Err(CliError::Usage(format!(
            "{key:?} is the name in Redis; write `--namespace {:?} release {:?}`",
            held.namespace,
            held.holder.key().as_str()
        )));
    }
    if !yes && !is_wanted(&held)? {
        return Ok(Outcome::Nothing);
    }
    let key = held.holder.key();
    let locks = target.in_namespace(&held.namespace)?;
    // Only this holder: the answer may have taken a while.
    let only = Some(held.holder.token().to_owned());
    if !locks.force_release_from(key.clone(), only).await? {
        eprintln!(
            "this holder has released {:?} meanwhile; nothing was done",
            key.as_str()
        );
        return Ok(Outcome::Nothing);
    }
    if output.json {
        output.object(&held.json())?;
    } else {
        let owner = owner_and_others(&held.holder);
        output.line(&format!(
            "{:?} is released; {owner} notices that at its next renewal, and may write until then",
            key.as_str()
        ))?;
    }
    Ok(Outcome::Done)
}

/// Asks whether the holder may lose its lock.
fn is_wanted(held: &Held) -> Result<bool, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::Usage(
            "nobody can answer here; write `--yes` to release the lock".to_owned(),
        ));
    }
    let holder = &held.holder;
    let owner = owner_and_others(holder);
    let since = held
        .duration()
        .map_or_else(String::new, |held| format!(" for {}", duration(held)));
    eprint!(
        "{owner} holds {:?}{since}, and may be writing now. Take the lock away? [y/N] ",
        holder.key().as_str()
    );
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
