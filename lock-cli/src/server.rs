//! The server that the CLI connects to, and its namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;
use std::{env, fmt};

use clap::Args;
use futures_util::stream::TryStreamExt;
use lock_runtime::admin::{self, Namespaces, RESERVED_PREFIX, Search};
use lock_runtime::{Key, LockError, LockManager, LockManagerBuilder};

use crate::holders::Held;
use crate::{CliError, mysql, redacted_url};

const DEFAULT_NAMESPACE: &str = "lock:";
/// The CLI scans this many keys to discover namespaces before it shows the first locks. Most
/// servers have fewer keys.
const FIRST_KEYS: usize = 10_000;
const LOCKS_PER_READ: usize = 500;
/// How long `run` looks for a namespace that the user may have meant.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Args)]
pub(crate) struct ServerArgs {
    /// The server URL that your services use, such as redis://127.0.0.1:6379
    #[arg(long, global = true)]
    url: Option<String>,
    /// The namespace of the locks, such as shop: (default: all namespaces; lock: for `run` and on
    /// MySQL)
    #[arg(long, global = true)]
    namespace: Option<String>,
}

/// The server that a command works on, and the namespace if the operator specified one.
#[derive(Debug)]
pub(crate) struct Server {
    /// The server's URL, without credentials.
    pub(crate) url: String,
    /// The namespace that the operator specified. `None` means all namespaces.
    pub(crate) named: Option<String>,
    /// The manager for the specified namespace, or for the default one.
    first: LockManager,
}

impl ServerArgs {
    /// Connects as an operator, to the server given by the arguments or the environment.
    pub(crate) async fn connect(self) -> Result<Server, CliError> {
        let first = admin::connect(self.builder().await?, &user()).await?;
        let url = redacted_url::of(&self.url()?, variable);
        let default = self.is_mysql().then(|| DEFAULT_NAMESPACE.to_owned());
        let named = self.namespace().or(default);
        let server = Server { url, named, first };
        if !self.is_mysql() {
            server.check_namespace().await?;
        }
        Ok(server)
    }

    /// Returns a builder for the specified namespace, or for the default one.
    pub(crate) async fn builder(&self) -> Result<LockManagerBuilder, CliError> {
        let url = self.url()?;
        let builder = if mysql::is_url(&url) {
            mysql::builder(&url).await?
        } else {
            LockManager::builder().url(url)
        };
        Ok(builder.namespace(self.namespace().as_deref().unwrap_or(DEFAULT_NAMESPACE)))
    }

    /// Returns the namespaces in use, if none was specified and the default one is not among them.
    /// This is only advice, so an error ends the search.
    #[cfg_attr(not(unix), allow(dead_code, reason = "only `run` needs it"))]
    pub(crate) async fn other_namespaces(&self, key: &str) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        if self.namespace().is_some() || self.is_mysql() {
            return found;
        }
        let search = async {
            // An operator's manager does not put its namespace into use.
            let locks = admin::connect(self.builder().await.ok()?, "run").await.ok()?;
            let all = Namespaces::of(&locks).ok()??;
            if all.has_fences(&[DEFAULT_NAMESPACE, key].concat()).await.ok()? {
                return None;
            }
            let mut pages = all.search(Search::Namespaces);
            while !found.contains(DEFAULT_NAMESPACE) {
                found.extend(pages.try_next().await.ok()??.namespaces);
            }
            found.clear();
            Some(())
        };
        let _incomplete = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
        found
    }

    pub(crate) fn is_mysql(&self) -> bool {
        self.url().is_ok_and(|url| mysql::is_url(&url))
    }

    fn namespace(&self) -> Option<String> {
        self.namespace.clone().or_else(|| variable("LOCK_NAMESPACE"))
    }

    fn url(&self) -> Result<String, CliError> {
        let Some(url) = self.url.clone().or_else(|| variable("LOCK_URL")) else {
            let missing = "no server specified; pass `--url redis://127.0.0.1:6379`, or set LOCK_URL";
            return Err(CliError::Usage(missing.to_owned()));
        };
        if url.starts_with("memory:") {
            let hidden =
                "memory:// locks exist only inside one process, so the CLI cannot see them; pass the URL of a server";
            return Err(CliError::Usage(hidden.to_owned()));
        }
        Ok(url)
    }
}

/// Empty variables count as unset.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

impl Server {
    /// Catches a namespace that was typed incompletely, such as `shop` for `shop:`. Fails if the
    /// given namespace does not exist but is a prefix of an existing one.
    ///
    /// The check scans all keys, so it runs only if the name looks incomplete: if it ends in a
    /// letter or digit instead of a separator.
    async fn check_namespace(&self) -> Result<(), CliError> {
        let named = self.named.as_deref();
        let Some(named) = named.filter(|name| name.ends_with(char::is_alphanumeric)) else {
            return Ok(());
        };
        let found = self.find_namespaces().await?;
        match found.iter().find(|name| name.starts_with(named)) {
            Some(similar) if !found.contains(named) => Err(CliError::Usage(format!(
                "there is no namespace {named:?} on the server; did you mean {similar:?}?"
            ))),
            Some(_) | None => Ok(()),
        }
    }

    async fn find_namespaces(&self) -> Result<BTreeSet<String>, CliError> {
        let mut names = self.all()?.search(Search::Namespaces);
        let mut found = BTreeSet::new();
        while let Some(page) = names.try_next().await? {
            found.extend(page.namespaces);
        }
        Ok(found)
    }

    fn all(&self) -> Result<Namespaces, CliError> {
        let unsupported = "the CLI cannot inspect the locks at this URL; pass the URL of a Redis or PostgreSQL server";
        Namespaces::of(&self.first)?.ok_or_else(|| CliError::Usage(unsupported.to_owned()))
    }

    pub(crate) async fn namespaces(&self) -> Result<BTreeSet<String>, CliError> {
        match &self.named {
            Some(named) => Ok(BTreeSet::from([named.clone()])),
            None => self.find_namespaces().await,
        }
    }

    pub(crate) fn in_namespace(&self, name: &str) -> Result<LockManager, CliError> {
        if self.named.as_deref() == Some(name) {
            return Ok(self.first.clone());
        }
        Ok(self.all()?.manager(name)?)
    }

    /// Scans the server, and calls `visit` for each held lock whose key starts with `prefix`.
    ///
    /// Nested namespaces can be misreported on large servers. If the first `FIRST_KEYS` keys reveal
    /// `a:` but not `a:b:`, the locks of `a:b:` are reported under `a:`.
    pub(crate) async fn visit_held(
        &self,
        prefix: &str,
        mut visit: impl FnMut(Held) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        if let Some(named) = &self.named {
            let mut holders = self.first.holders(prefix);
            while let Some(holder) = holders.next().await {
                let held = Held::new(named, holder?);
                if held.is_lock(true) {
                    visit(held)?;
                }
            }
            return Ok(());
        }
        let all = self.all()?;
        let mut locks = AllLocks {
            all: &all,
            prefix,
            visit,
            failures: BTreeMap::new(),
        };
        let mut names = all.search(Search::Everything);
        let (mut found, mut waiting) = (BTreeSet::new(), Vec::new());
        // `early` holds the namespaces found in the first `FIRST_KEYS` keys. This scan visits only
        // their locks. A second scan below visits the namespaces that are found later.
        let mut early: Option<BTreeSet<String>> = None;
        while let Some(page) = names.try_next().await? {
            found.extend(page.namespaces);
            waiting.extend(page.names);
            if early.is_some() || waiting.len() >= FIRST_KEYS {
                let early = early.get_or_insert_with(|| with_default(&found));
                locks.visit(std::mem::take(&mut waiting), early).await?;
            }
        }
        let early = early.unwrap_or_else(|| with_default(&found));
        locks.visit(waiting, &early).await?;
        if !found.is_subset(&early) {
            let mut names = all.search(Search::Everything);
            while let Some(mut page) = names.try_next().await? {
                page.names.retain(|name| namespace_of(name, &early).is_none());
                locks.visit(page.names, &found).await?;
            }
        }
        // Ignore errors in namespaces that the scan did not find. The default namespace is always
        // tried, and the database user may have no permission for it.
        let failure = found.iter().find_map(|namespace| locks.failures.remove(namespace));
        failure.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Returns the holders of `key`, at most one per namespace. The key may include the namespace
    /// prefix, as it does in Redis.
    pub(crate) async fn find(&self, key: &str) -> Result<Vec<Held>, CliError> {
        let (mut found, mut failure) = (Vec::new(), None);
        for candidate in self.candidates(key).await? {
            match self.holder(&candidate).await {
                Ok(held) => found.extend(held),
                Err(error) if candidate.is_used => failure = Some(error),
                Err(_) => {}
            }
        }
        match failure {
            Some(error) if found.is_empty() => Err(error.into()),
            Some(_) | None => Ok(found),
        }
    }

    /// Returns every lock that `key` could refer to: `key` within each namespace, and `key` as a
    /// full name if it already starts with a namespace.
    pub(crate) async fn candidates(&self, key: &str) -> Result<Vec<Candidate>, CliError> {
        let used = self.namespaces().await?;
        let namespaces = match self.named {
            Some(_) => used.clone(),
            None => with_default(&used),
        };
        let with_namespace = namespaces.iter().map(|namespace| [namespace, key].concat());
        self.resolve(with_namespace.chain([key.to_owned()]).collect(), &namespaces, &used)
    }

    /// Returns the keys of all periodic jobs.
    pub(crate) async fn scheduled_keys(&self) -> Result<Vec<Candidate>, CliError> {
        let pages: Vec<_> = self.all()?.search(Search::Schedules).try_collect().await?;
        let found = pages.iter().flat_map(|page| page.namespaces.clone());
        let namespaces = found.chain(self.named.clone()).collect();
        let names = pages.into_iter().flat_map(|page| page.names).collect();
        let mut keys = self.resolve(names, &namespaces, &namespaces)?;
        keys.retain(|key| self.named.as_ref().is_none_or(|named| *named == key.namespace));
        Ok(keys)
    }

    /// Splits each of `names` into one of `namespaces` and a key.
    fn resolve(
        &self,
        names: BTreeSet<String>,
        namespaces: &BTreeSet<String>,
        used: &BTreeSet<String>,
    ) -> Result<Vec<Candidate>, CliError> {
        let mut candidates = Vec::new();
        for name in names {
            if let Some(namespace) = namespace_of(&name, namespaces) {
                candidates.push(Candidate {
                    locks: self.in_namespace(namespace)?,
                    namespace: namespace.to_owned(),
                    key: Key::from(&name[namespace.len()..]),
                    is_used: used.contains(namespace),
                });
            }
        }
        Ok(candidates)
    }

    pub(crate) async fn holder(&self, candidate: &Candidate) -> Result<Option<Held>, LockError> {
        let holder = candidate.locks.inspect(&candidate.key).await?;
        let held = holder.map(|holder| Held::new(&candidate.namespace, holder));
        Ok(held.filter(|held| held.is_lock(self.named.is_some())))
    }
}

/// A namespace and key that the key on the command line could refer to.
pub(crate) struct Candidate {
    pub(crate) locks: LockManager,
    pub(crate) namespace: String,
    pub(crate) key: Key,
    /// False for the default namespace if the scan did not find it. Its errors are then ignored,
    /// because the database user may have no permission for it.
    pub(crate) is_used: bool,
}

struct AllLocks<'a, V> {
    all: &'a Namespaces,
    prefix: &'a str,
    visit: V,
    /// The first error of each namespace. The other namespaces are still visited.
    failures: BTreeMap<String, LockError>,
}

impl<V: FnMut(Held) -> Result<(), CliError>> AllLocks<'_, V> {
    async fn visit(&mut self, names: Vec<String>, namespaces: &BTreeSet<String>) -> Result<(), CliError> {
        let mut by_namespace: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for name in names {
            let Some(namespace) = namespace_of(&name, namespaces) else {
                continue;
            };
            let key = &name[namespace.len()..];
            if key.starts_with(self.prefix) && !key.starts_with(RESERVED_PREFIX) {
                by_namespace.entry(namespace).or_default().push(name);
            }
        }
        for (namespace, names) in by_namespace {
            for names in names.chunks(LOCKS_PER_READ) {
                if self.failures.contains_key(namespace) {
                    break;
                }
                match self.all.holders(namespace, names).await {
                    Ok(held) => {
                        let held = held.into_iter().map(|held| Held::new(namespace, held));
                        held.filter(|held| held.is_lock(false)).try_for_each(&mut self.visit)?;
                    }
                    Err(failure) => drop(self.failures.insert(namespace.to_owned(), failure)),
                }
            }
        }
        Ok(())
    }
}

/// Returns `found` plus the default namespace. The scan cannot find a namespace that only other
/// lock libraries use, because they write no fencing tokens.
fn with_default(found: &BTreeSet<String>) -> BTreeSet<String> {
    let default = [DEFAULT_NAMESPACE.to_owned()];
    found.iter().cloned().chain(default).collect()
}

/// Returns the namespace that is a prefix of `name`. If several are, returns the longest.
fn namespace_of<'a>(name: &str, namespaces: &'a BTreeSet<String>) -> Option<&'a str> {
    let prefixes = namespaces.iter().filter(|namespace| name.starts_with(*namespace));
    prefixes.max_by_key(|namespace| namespace.len()).map(String::as_str)
}

/// Describes the server and namespace for use in a message, without credentials.
impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "on {}", self.url)?;
        match &self.named {
            Some(namespace) => write!(f, " in the namespace {namespace:?}"),
            None => Ok(()),
        }
    }
}

/// Returns the operator's user name. Falls back to `id -un`, because containers often lack `$USER`.
fn user() -> String {
    let variables = ["USER", "LOGNAME"].into_iter().filter_map(|name| env::var(name).ok());
    let by_id = || {
        let output = Command::new("id").arg("-un").output().ok()?;
        Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
    };
    let name = variables.chain(by_id()).find(|name| !name.is_empty());
    name.unwrap_or_else(|| "operator".to_owned())
}
