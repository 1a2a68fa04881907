//! The sorted set commands that holder sets and wait queues need.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use super::store::{Value, View, WRONG_TYPE};

/// The members, each with its score.
pub(super) type SortedSet = BTreeMap<Vec<u8>, f64>;

/// Numbers the owner tokens in the order in which they were first added to a sorted set.
///
/// Redis sorts members with equal scores by their bytes. Owner tokens are random, so that order
/// would differ between two runs of a seed. The rank is just as arbitrary, but repeatable.
pub(super) type TokenRanks = BTreeMap<Vec<u8>, usize>;

/// Returns the UUID at the start of a member.
fn token_of(member: &[u8]) -> Option<&[u8]> {
    let is_uuid = |token: &&[u8]| [8, 13, 18, 23].iter().all(|dash| token[*dash] == b'-');
    member.get(..36).filter(is_uuid)
}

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
        if let Some(token) = token_of(member) {
            let next = self.token_ranks.len();
            self.token_ranks.entry(token.to_vec()).or_insert(next);
        }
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

    pub(super) fn zcard(&mut self, key: &[u8]) -> Result<usize, String> {
        Ok(self.sorted_set(key)?.map_or(0, |set| set.len()))
    }

    /// Returns the members with `scores`, ordered by score.
    pub(super) fn zrange(&mut self, key: &[u8], scores: impl RangeBounds<f64>) -> Result<Vec<(Vec<u8>, f64)>, String> {
        let all = self.sorted_set(key)?.into_iter().flat_map(|set| set.iter());
        let wanted = all.filter(|(_, score)| scores.contains(*score));
        let mut members: Vec<_> = wanted.map(|(member, score)| (member.clone(), *score)).collect();
        // Both sorts are stable, so members without a token stay in the order of their bytes.
        members.sort_by(|one, other| one.1.total_cmp(&other.1));
        for ties in members.chunk_by_mut(|one, other| one.1.total_cmp(&other.1).is_eq()) {
            ties.sort_by_cached_key(|(member, _)| token_of(member).and_then(|token| self.token_ranks.get(token)));
        }
        Ok(members)
    }
}
