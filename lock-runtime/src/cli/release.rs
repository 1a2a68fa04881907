//! The `release` command: force-releases a lock.

use super::holders::{Held, explain_tie, owner_and_others, say_free};
use super::output::{duration, report};
use super::target::Target;
use super::{CliError, Outcome, confirm};

pub(super) async fn run(target: &Target, key: &str, yes: bool, as_json: bool) -> Result<Outcome, CliError> {
    let held = match &target.find(key).await?[..] {
        [] => {
            say_free(target, key);
            return Ok(Outcome::Nothing);
        }
        [held] => held.clone(),
        several => {
            let names: Vec<_> = several.iter().map(|held| format!("{:?}", held.namespace)).collect();
            return Err(CliError::Usage(format!(
                "{key:?} is held in several namespaces; pass `--namespace` with one of {}",
                names.join(", ")
            )));
        }
    };
    let own_key = held.holder.key().as_str();
    if yes && own_key != key {
        // `key` includes the namespace: for example, `shop:1` was taken to mean the key `1` in the
        // namespace `shop:`. That is only a guess, and `--yes` skips the prompt where the operator
        // would confirm it, so refuse.
        return Err(CliError::Usage(format!(
            "{key:?} seems to start with a namespace, but with `--yes` you cannot confirm that guess; use `--namespace {:?} release {own_key:?}`",
            held.namespace
        )));
    }
    if !yes && !is_wanted(&held)? {
        return Ok(Outcome::Nothing);
    }
    let key = held.holder.key();
    let locks = target.in_namespace(&held.namespace)?;
    // Release only the holder that was shown: the lock may have changed hands during the prompt.
    let only = Some(held.holder.token().to_owned());
    if !locks.force_release_from(key.clone(), only).await? {
        eprintln!("the holder has already released {own_key:?}; nothing was done");
        return Ok(Outcome::Nothing);
    }
    // Inspect the lock again, because an open tied transaction may still hold it. The first
    // `inspect` could not show that: it reports a tie only after the lease has ended.
    if let Some(holder) = locks.inspect(key).await?
        && let Some(tie) = holder.open_tie()
    {
        let line = format!(
            "{own_key:?} is still held: its lease has ended, but {}",
            explain_tie(tie)
        );
        report(as_json, &Held::new(&held.namespace, holder).json(), &line)?;
        return Ok(Outcome::Nothing);
    }
    let owner = owner_and_others(&held.holder);
    let line = format!("{own_key:?} is released; {owner} may keep writing until its next renewal detects the loss");
    report(as_json, &held.json(), &line)?;
    Ok(Outcome::Done)
}

fn is_wanted(held: &Held) -> Result<bool, CliError> {
    confirm::require_terminal("release the lock")?;
    let holder = &held.holder;
    if let Some(tie) = holder.open_tie() {
        eprintln!("{}", explain_tie(tie));
    }
    let owner = owner_and_others(holder);
    let key = holder.key().as_str();
    let since = held.duration().map(|time| format!(" for {}", duration(time)));
    let since = since.unwrap_or_default();
    let question = format!("{owner} holds {key:?}{since}, and may be writing now. Force-release the lock?");
    Ok(confirm::ask(&question)?)
}
