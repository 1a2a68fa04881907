//! Finds the namespaces on a server by their helper keys for fences, which every acquire needs.

use futures_util::stream::{BoxStream, TryStreamExt};

use crate::backend::{BackendError, Search, SearchPage};
use crate::key::RESERVED_PREFIX;

/// The pattern for `SCAN`.
pub(super) fn pattern(wanted: Search) -> String {
    match wanted {
        Search::Namespaces => format!("*{RESERVED_PREFIX}fence*"),
        Search::Everything => "*".to_owned(),
    }
}

pub(super) fn pages(
    scan: BoxStream<'static, Result<Vec<String>, BackendError>>,
) -> BoxStream<'static, Result<SearchPage, BackendError>> {
    let namespace = |name: &String| {
        let (namespace, helper_key) = name.split_once(RESERVED_PREFIX)?;
        helper_key.starts_with("fence").then(|| namespace.to_owned())
    };
    Box::pin(scan.map_ok(move |names| SearchPage {
        namespaces: names.iter().filter_map(namespace).collect(),
        names,
    }))
}
