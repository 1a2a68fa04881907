//! Notices that a deploy may have renamed a job's parameter or a field of a cached result. If it is
//! optional, reading succeeds, but the stored value is lost.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decode;
use super::to_value::with_skipped_fields;
use super::value::Value;

/// The names that only the stored form has, and those that only its reader has.
pub struct Renamed {
    pub(crate) unknown: String,
    pub(crate) missing: String,
}

/// [`renamed_fields`], instantiated for the user's type.
pub(crate) type FindRenamed = fn(&str) -> Option<Renamed>;

impl Renamed {
    /// Returns `None` unless there are names of both kinds. Only adding or only removing is safe.
    pub(crate) fn find(stored: &[&str], wanted: &[&str]) -> Option<Self> {
        let only_in = |one: &[&str], other: &[&str]| {
            let names = Vec::from_iter(one.iter().copied().filter(|name| !other.contains(name)));
            if names.is_empty() { None } else { Some(names.join(", ")) }
        };
        Some(Self {
            unknown: only_in(stored, wanted)?,
            missing: only_in(wanted, stored)?,
        })
    }
}

/// Compares the fields in `text` with those of the `T` that it decodes to, at any depth. serde does
/// not report what it ignores or fills in, so this serializes the `T` again.
pub(crate) fn renamed_fields<T: Serialize + DeserializeOwned>(text: &str) -> Option<Renamed> {
    let read: T = decode(text).ok()?;
    if serde_json::to_string(&read).is_ok_and(|again| again == text) {
        return None;
    }
    in_text(text, &with_skipped_fields(&read).ok()?)
}

/// This is not generic, so that the user's crate does not compile it.
fn in_text(text: &str, read: &Value) -> Option<Renamed> {
    in_values(&[&decode(text).ok()?], &[read])
}

fn in_values(stored: &[&Value], read: &[&Value]) -> Option<Renamed> {
    let stored = Entries::of(stored);
    let read = Entries::of(read);
    // The keys of a map are data, which a warning must not show.
    if read.are_fields
        && let Some(renamed) = Renamed::find(&stored.names_not_in(&read), &read.names_not_in(&stored))
    {
        return Some(renamed);
    }
    let mut entries = stored.by_name.iter();
    entries.find_map(|(name, values)| in_values(values, read.by_name.get(name)?))
}

/// The entries of all structs or maps at one path. The elements of a sequence are taken together,
/// because a set is read back in another order.
#[derive(Default)]
struct Entries<'a> {
    by_name: BTreeMap<String, Vec<&'a Value>>,
    are_fields: bool,
}

impl<'a> Entries<'a> {
    fn of(values: &[&'a Value]) -> Self {
        let mut entries = Self::default();
        values.iter().for_each(|value| entries.add(value));
        entries
    }

    fn add(&mut self, value: &'a Value) {
        match value {
            Value::Tuple(elements) => self.add(elements),
            Value::Seq(elements) => elements.iter().for_each(|element| self.add(element)),
            Value::Map(entries) | Value::Struct(entries) => {
                self.are_fields |= matches!(value, Value::Struct(_));
                for (key, inner) in entries {
                    let name = match key {
                        Value::String(name) => name.clone(),
                        other => serde_json::to_string(other).unwrap_or_default(),
                    };
                    self.by_name.entry(name).or_default().push(inner);
                }
            }
            _ => {}
        }
    }

    /// Returns the names that `other` lacks. It leaves out one whose values `other` has under a
    /// name of its own, as with `#[serde(alias)]`, because nothing is lost then.
    fn names_not_in(&self, other: &Self) -> Vec<&str> {
        let json = |values| serde_json::to_value(values).ok();
        let moved = Vec::from_iter(other.without(self).map(|(_, values)| json(values)));
        let lost = self.without(other).filter(|(_, values)| !moved.contains(&json(values)));
        lost.map(|(name, _)| name.as_str()).collect()
    }

    fn without(&self, other: &Self) -> impl Iterator<Item = (&String, &Vec<&'a Value>)> {
        let entries = self.by_name.iter();
        entries.filter(|(name, _)| !other.by_name.contains_key(*name))
    }
}
