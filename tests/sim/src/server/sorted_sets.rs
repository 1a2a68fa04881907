//! The sorted set commands that holder sets and wait queues need.

use std::collections::BTreeMap;

use super::store::{Value, View, WRONG_TYPE};

/// The members, each with its score.
pub(super) type SortedSet = BTreeMap<Vec<u8>, f64>;

impl View<'_> {
    fn sorted_set(&mut self, key: &[u8]) -> Result<Option<&mut SortedSet>, String> {
        match self.value(key) {
            None => Ok(None),
            Some(Value::SortedSet(set)) => Ok(Some(set)),
            Some(_) => Err(WRONG_TYPE.to_owned()),
        }
    }

    /// ZADD of one member. Returns whether it is new.
    pub(super) fn zadd(&mut self, key: &[u8], score: f64, member: &[u8]) -> Result<bool, String> {
        self.need_memory()?;
        let is_new = match self.sorted_set(key)? {
            Some(set) => set.insert(member.to_vec(), score).is_none(),
            None => {
                self.put(key, Value::SortedSet([(member.to_vec(), score)].into()));
                true
            }
        };
        self.log.stored(key, member);
        Ok(is_new)
    }

    /// Removes one member (`ZREM`). Returns whether it existed.
    pub(super) fn zrem(&mut self, key: &[u8], member: &[u8]) -> Result<bool, String> {
        self.need_no_memory();
        let removed = self.sorted_set(key)?.and_then(|set| set.remove(member));
        self.delete_if_empty(key);
        Ok(removed.is_some())
    }

    /// ZREMRANGEBYSCORE: removes the members with scores from `least` to `most`. Returns their
    /// number.
    pub(super) fn zremrangebyscore(&mut self, key: &[u8], least: f64, most: f64) -> Result<usize, String> {
        self.need_no_memory();
        let set = self.sorted_set(key)?;
        let removed = set.map(|set| {
            let count = set.len();
            set.retain(|_, score| !(least..=most).contains(score));
            count - set.len()
        });
        self.delete_if_empty(key);
        Ok(removed.unwrap_or_default())
    }

    pub(super) fn zscore(&mut self, key: &[u8], member: &[u8]) -> Result<Option<f64>, String> {
        Ok(self.sorted_set(key)?.and_then(|set| set.get(member).copied()))
    }

    /// Returns all members with their scores, ordered by score.
    pub(super) fn zrange(&mut self, key: &[u8]) -> Result<Vec<(Vec<u8>, f64)>, String> {
        let mut members: Vec<_> = self.sorted_set(key)?.cloned().unwrap_or_default().into_iter().collect();
        // The sort is stable, so members with equal scores stay in the order of their bytes.
        members.sort_by(|(_, one), (_, other)| one.total_cmp(other));
        Ok(members)
    }
}
