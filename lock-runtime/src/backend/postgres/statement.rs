//! The two statements that run a batch of requests (`sql/requests.sql`), and their parameters.

use serde_json::Value;
use tokio_postgres::types::{ToSql, Type};

/// The text of each statement, and the types of its parameters.
pub(super) const STATEMENTS: [(&str, &[Type]); 2] = [
    ("CALL distributed_lock.run($1)", &[Type::TEXT]),
    (
        "CALL distributed_lock.run_one_lock($1, $2, $3::uuid, $4, $5::uuid, $6, $7)",
        &[
            Type::TEXT,
            Type::TEXT,
            Type::TEXT,
            Type::TEXT,
            Type::TEXT,
            Type::TEXT,
            Type::INT8,
        ],
    ),
];

/// Requests for one transaction.
pub(super) struct Batch {
    /// Escaped already.
    requests: Vec<Value>,
    json: String,
}

/// The parameters of `run_one_lock` after the batch.
#[derive(Debug, PartialEq)]
pub(super) struct OneLock<'a> {
    /// The name, the token and namespace of the release, and the token and value of the acquire.
    texts: [Option<&'a str>; 5],
    ttl_ms: Option<i64>,
}

impl Batch {
    /// Each request comes with its JSON text.
    pub(super) fn new(requests: impl IntoIterator<Item = (Value, String)>) -> Self {
        let (requests, texts): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
        Self {
            requests,
            json: format!("[{}]", texts.join(",")),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// `None`: the batch needs `run`.
    pub(super) fn one_lock(&self) -> Option<OneLock<'_>> {
        let is_release = |request: &Value| request["do"] == "release" && request["keep_ms"] == 0;
        let is_acquire = |request: &Value| {
            request["do"] == "acquire" && request["mode"] == "exclusive" && request["names"][1].is_null()
        };
        let (release, acquire) = match &self.requests[..] {
            [release] if is_release(release) => (release, &Value::Null),
            [acquire] if is_acquire(acquire) => (&Value::Null, acquire),
            [release, acquire]
                if is_release(release) && is_acquire(acquire) && release["names"] == acquire["names"] =>
            {
                (release, acquire)
            }
            _ => return None,
        };
        let name = &self.requests.first()?["names"][0];
        let texts = [
            name,
            &release["token"],
            &release["namespace"],
            &acquire["token"],
            &acquire["value"],
        ];
        Some(OneLock {
            texts: texts.map(Value::as_str),
            ttl_ms: acquire["ttl_ms"].as_i64(),
        })
    }

    /// Returns an index into [`STATEMENTS`], and the parameters.
    pub(super) fn statement<'a>(&'a self, one_lock: Option<&'a OneLock<'a>>) -> (usize, Vec<&'a (dyn ToSql + Sync)>) {
        let mut parameters: Vec<&(dyn ToSql + Sync)> = vec![&self.json];
        let Some(OneLock { texts, ttl_ms }) = one_lock else {
            return (0, parameters);
        };
        parameters.extend(texts.iter().map(|text| text as &(dyn ToSql + Sync)));
        parameters.push(ttl_ms);
        (1, parameters)
    }
}
