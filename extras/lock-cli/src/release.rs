//! The `release` command: force-releases a lock.

use lock_runtime::admin;

use crate::held::{Held, owner_and_others};
use crate::holders::{explain_tie, say_free};
use crate::output::{duration, quoted, report, shell_quoted};
use crate::server::Server;
use crate::{CliError, Exit, confirm, encoded_key, one_namespace};

pub(crate) async fn run(server: &Server, key: &str, yes: bool, as_json: bool) -> Result<Exit, CliError> {
    let candidates = server.candidates(key).await?;
    let found = server.find(&candidates).await?;
    let Some(held) = one_namespace::choose(
        found,
        |held| &held.namespace,
        &format!("{key} is held", key = quoted(key)),
    )?
    else {
        say_free(server, key);
        if let Some(hint) = encoded_key::hint(&candidates).await {
            eprintln!("{hint}");
        }
        return Ok(Exit::NothingDone);
    };
    let own_key = held.holder.key().as_str();
    if yes && own_key != key {
        // `key` was interpreted as a namespace plus a key, such as `shop:` and `1` for `shop:1`.
        // The operator must confirm that guess, so `--yes` is not allowed.
        return Err(CliError::Usage(format!(
            "`--yes` requires the key without its namespace; use `--namespace {} release {} --yes`",
            shell_quoted(&held.namespace),
            shell_quoted(own_key)
        )));
    }
    if !yes && !is_wanted(&held)? {
        return Ok(Exit::NothingDone);
    }
    let key = held.holder.key();
    let locks = server.in_namespace(&held.namespace)?;
    // Release only the holder that was shown: the lock may have changed hands during the prompt.
    if !admin::force_release(&locks, &held.holder).await? {
        eprintln!(
            "nothing was released, because {own_key} has become free or changed holders in the meantime",
            own_key = quoted(own_key)
        );
        return Ok(Exit::NothingDone);
    }
    // An open tied transaction may still keep the lock held. `inspect` reports such a transaction
    // only after the lease has ended, so inspect the lock again.
    if let Some(holder) = locks.inspect(key).await?
        && let Some(tie) = admin::open_tie(&holder)
    {
        let why = explain_tie(tie);
        let line = format!(
            "revoked the lease, but {own_key} is still held: {why}",
            own_key = quoted(own_key)
        );
        report(as_json, &Held::new(&held.namespace, holder).json(), &line)?;
        return Ok(Exit::NothingDone);
    }
    let owner = owner_and_others(&held.holder);
    let line = format!(
        "released {own_key}; {owner} may keep writing until it next tries to renew its lease",
        own_key = quoted(own_key)
    );
    report(as_json, &held.json(), &line)?;
    Ok(Exit::Success)
}

fn is_wanted(held: &Held) -> Result<bool, CliError> {
    confirm::require_terminal("release the lock")?;
    let holder = &held.holder;
    let key = holder.key().as_str();
    let place = format!("in the namespace {}", quoted(&held.namespace));
    if let Some(tie) = admin::open_tie(holder) {
        eprintln!("{}", explain_tie(tie));
        let question = format!(
            "A force-release does not end that transaction, so {key} stays held {place}. Continue anyway?",
            key = quoted(key)
        );
        return Ok(confirm::ask(&question)?);
    }
    let owner = owner_and_others(holder);
    let since = held
        .duration()
        .map(|time| format!(" (acquired {} ago)", duration(time)));
    let since = since.unwrap_or_default();
    let question = format!(
        "{owner} holds {key}{since} {place} and may be writing now. Force-release the lock?",
        key = quoted(key)
    );
    Ok(confirm::ask(&question)?)
}
