//! The JSON of the rows that have a button, and the escaping of stored text.

use std::hash::{BuildHasher, RandomState};

use lock_runtime::Holder;
use lock_runtime::jobs::Job;
use serde_json::{Value, json};

use crate::held::Held;
use crate::hold_status::is_stuck;
use crate::output::printable;
use crate::queue::dead_letter_json;

/// The most locks that one list of the page shows.
pub(super) const MOST_LOCKS: usize = 200;

/// The field that a row's button sends back. It is never shown, so it is not escaped.
const TARGET: &str = "target";

/// Turns each holder's owner token into an id, so that the page can refer to a holder without
/// seeing its token.
#[derive(Default)]
pub(super) struct HolderIds(RandomState);

impl HolderIds {
    pub(super) fn of(&self, holder: &Holder) -> String {
        format!("{:x}", self.0.hash_one(holder.token()))
    }
}

pub(super) fn locks(locks: &[Held], ids: &HolderIds) -> Vec<Value> {
    locks.iter().map(|held| lock(held, ids)).collect()
}

fn lock(held: &Held, ids: &HolderIds) -> Value {
    let mut row = held.json();
    row["id"] = ids.of(&held.holder).into();
    row["is_stuck"] = is_stuck(&held.holder).into();
    with_target(row)
}

pub(super) fn dead_letter(namespace: &str, job: &Job) -> Value {
    with_target(dead_letter_json(namespace, job))
}

fn with_target(mut row: Value) -> Value {
    row[TARGET] = json!({"namespace": row["namespace"], "key": row["key"], "id": row["id"]});
    row
}

/// Escapes the control characters of all text in `json`, as the CLI's tables do. An error keeps its
/// lines, because it may have a stack trace.
pub(super) fn escape(json: &mut Value) {
    match json {
        Value::String(text) => *text = printable(text),
        Value::Array(items) => items.iter_mut().for_each(escape),
        Value::Object(fields) => {
            for (name, value) in fields {
                match (name.as_str(), value) {
                    (TARGET, _) => {}
                    ("error", Value::String(text)) => {
                        let lines = text.lines().map(|line| printable(&line.replace('\t', "    ")));
                        *text = Vec::from_iter(lines).join("\n");
                    }
                    (_, value) => escape(value),
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
