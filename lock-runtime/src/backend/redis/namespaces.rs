//! Discovers the namespaces on a server by their fencing token keys. Every acquire uses such a key.

use std::sync::Arc;

use futures_util::stream::{BoxStream, TryStreamExt};

use super::RedisBackend;
use super::admin::new_names;
use crate::backend::{AllNamespaces, Backend, BackendFuture, BackendResult, HeldLock, Search, SearchPage};
use crate::key::RESERVED_PREFIX;

pub(super) fn pattern(wanted: Search) -> String {
    match wanted {
        Search::Namespaces => format!("*{RESERVED_PREFIX}fence*"),
        Search::Everything => "*".to_owned(),
    }
}

pub(super) fn pages(
    scan: BoxStream<'static, BackendResult<Vec<String>>>,
) -> BoxStream<'static, BackendResult<SearchPage>> {
    let namespace = |name: &String| {
        let (namespace, helper_key) = name.split_once(RESERVED_PREFIX)?;
        helper_key.starts_with("fence").then(|| namespace.to_owned())
    };
    Box::pin(scan.map_ok(move |names| SearchPage {
        namespaces: names.iter().filter_map(namespace).collect(),
        names,
    }))
}

impl AllNamespaces for RedisBackend {
    fn search(&self, wanted: Search) -> BoxStream<'static, BackendResult<SearchPage>> {
        pages(new_names(self.scan_keys(pattern(wanted))))
    }

    fn read<'a>(&'a self, namespace: &'a str, names: &'a [String]) -> BackendFuture<'a, Vec<HeldLock>> {
        Box::pin(async move {
            let held = self.in_namespace(namespace).read_locks(names).await?;
            Ok(held.into_iter().flatten().collect())
        })
    }

    fn in_namespace(&self, namespace: &str) -> Arc<dyn Backend> {
        Arc::new(self.in_namespace(namespace))
    }
}
