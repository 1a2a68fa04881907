//! The two statements that run a batch of requests (`sql/requests.sql`), and their parameters.

use std::sync::Arc;

use serde::Serialize;
use tokio::sync::Notify;
use tokio_postgres::types::{ToSql, Type};

use super::json;
use super::lock_requests::Request;

pub(super) const STATEMENTS: [(&str, &[Type]); 2] = [
    ("CALL distributed_lock.run($1)", &[Type::TEXT]),
    (
        "CALL distributed_lock.run_one_lock($1, $2, $3::uuid, $4::uuid, $5, $6)",
        &[Type::TEXT, Type::TEXT, Type::TEXT, Type::TEXT, Type::TEXT, Type::INT8],
    ),
];

#[derive(Clone, Default)]
pub(super) struct Encoded {
    /// The request as JSON. Empty for `Pool::connect`, which sends nothing.
    pub(super) json: String,
    /// The names of the advisory locks that the request takes.
    pub(super) names: Vec<String>,
    /// Notified when the request has been written to the socket. If set, the pool sends the
    /// request without delay.
    pub(super) written: Option<Arc<Notify>>,
    /// The arguments for the fast-path SQL procedure `run_one_lock`, if it can run this request:
    /// `(token, None)` for a release, `(token, Some((value, ttl)))` for an acquire.
    parameters: Option<(String, Option<(String, i64)>)>,
}

impl Encoded {
    pub(super) fn new(request: &impl Serialize, names: &[&str]) -> Self {
        Self {
            json: json::encode(request),
            names: names.iter().map(|&name| name.to_owned()).collect(),
            ..Self::default()
        }
    }
}

impl From<Request<'_>> for Encoded {
    fn from(request: Request<'_>) -> Self {
        let names = match &request {
            Request::Acquire(acquire) => &acquire.names[..],
            Request::Release(release) | Request::ReleaseWithResult(release) => &release.names,
            Request::Inspect { names }
            | Request::ForceRelease { names, .. }
            | Request::Forget { names, .. }
            | Request::WriteRecord { names, .. } => names,
            _ => &[],
        };
        let mut encoded = Self::new(&request, names);
        encoded.parameters = match request {
            // Do not use the fast path `run_one_lock` if the request contains NUL or U+0001. The
            // JSON encoding escapes both with `json::ESCAPE`, but `run_one_lock` takes unescaped
            // text.
            _ if encoded.json.contains(json::ESCAPE) => None,
            Request::Release(release) if release.keep_ms == Some(0) && release.successor.is_none() => {
                Some((release.token.to_string(), None))
            }
            Request::Acquire(acquire)
                if acquire.mode == "exclusive"
                    && acquire.names.len() == 1
                    && acquire.max_result_len.is_none()
                    && acquire.fences.is_none() =>
            {
                let ttl_ms = acquire.ttl_ms.cast_signed();
                Some((acquire.token.to_string(), Some((acquire.value, ttl_ms))))
            }
            _ => None,
        };
        encoded
    }
}

pub(super) struct Batch {
    pub(super) len: usize,
    pub(super) written: Vec<Arc<Notify>>,
    json: String,
    /// The extra arguments for the fast-path SQL procedure `run_one_lock`, or `None` if this batch
    /// needs the general procedure `run`.
    one_lock: Option<([Option<String>; 4], Option<i64>)>,
}

impl Batch {
    pub(super) fn new(requests: Vec<Encoded>) -> Self {
        let texts: Vec<_> = requests.iter().map(|request| &*request.json).collect();
        Self {
            len: requests.len(),
            written: requests.iter().filter_map(|request| request.written.clone()).collect(),
            json: format!("[{}]", texts.join(",")),
            one_lock: one_lock(requests),
        }
    }

    /// Makes the server wait only briefly for the locks that the batch needs.
    pub(super) fn mark_shared(&mut self) {
        self.json = self.json.replacen('{', r#"{"is_shared":true,"#, 1);
    }

    /// Returns the index in [`STATEMENTS`] of the statement that runs this batch, and that
    /// statement's parameters.
    pub(super) fn statement(&self) -> (usize, Vec<&(dyn ToSql + Sync)>) {
        let mut parameters: Vec<&(dyn ToSql + Sync)> = vec![&self.json];
        let Some((texts, ttl_ms)) = &self.one_lock else {
            return (0, parameters);
        };
        parameters.extend(texts.iter().map(|text| text as &(dyn ToSql + Sync)));
        parameters.push(ttl_ms);
        (1, parameters)
    }
}

/// Builds the arguments for the fast-path SQL procedure `run_one_lock`. Returns `None` unless the
/// batch is a release, an acquire, or a release and then an acquire of the same lock.
fn one_lock(requests: Vec<Encoded>) -> Option<([Option<String>; 4], Option<i64>)> {
    let (mut texts, mut ttl_ms) = ([const { None }; 4], None);
    for mut request in requests {
        let (name, (token, acquire)) = (request.names.pop(), request.parameters?);
        let (value, ttl) = acquire.unzip();
        let place = if ttl.is_none() { 1 } else { 2 };
        if ttl_ms.is_some() || texts[place].is_some() || (texts[0].is_some() && texts[0] != name) {
            return None;
        }
        (texts[0], texts[place], texts[3], ttl_ms) = (name, Some(token), value, ttl);
    }
    Some((texts, ttl_ms))
}
