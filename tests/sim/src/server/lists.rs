//! Lists, as far as the queue of waiters for a lock needs them.

use super::store::{Value, View, WRONG_TYPE};

impl View<'_> {
    fn list(&mut self, key: &[u8]) -> Result<Option<&mut Vec<Vec<u8>>>, String> {
        match self.value(key) {
            None => Ok(None),
            Some(Value::List(list)) => Ok(Some(list)),
            Some(_) => Err(WRONG_TYPE.to_owned()),
        }
    }

    /// RPUSH of one value. Returns the length.
    pub(super) fn rpush(&mut self, key: &[u8], value: &[u8]) -> Result<i64, String> {
        self.push(key, value, Vec::push)
    }

    /// LPUSH of one value. Returns the length.
    pub(super) fn lpush(&mut self, key: &[u8], value: &[u8]) -> Result<i64, String> {
        self.push(key, value, |list, value| list.insert(0, value))
    }

    fn push(&mut self, key: &[u8], value: &[u8], add: impl FnOnce(&mut Vec<Vec<u8>>, Vec<u8>)) -> Result<i64, String> {
        self.need_memory()?;
        let count = match self.list(key)? {
            Some(list) => {
                add(list, value.to_vec());
                list.len()
            }
            None => {
                self.put(key, Value::List(vec![value.to_vec()]));
                1
            }
        };
        self.log.stored(key, value);
        Ok(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// LINSERT key BEFORE next value. Returns the length, or -1 if there is no value `next`.
    pub(super) fn linsert_before(&mut self, key: &[u8], next: &[u8], value: &[u8]) -> Result<i64, String> {
        self.need_memory()?;
        let Some(list) = self.list(key)? else {
            return Ok(0);
        };
        let Some(index) = list.iter().position(|other| other == next) else {
            return Ok(-1);
        };
        list.insert(index, value.to_vec());
        let count = list.len();
        self.log.stored(key, value);
        Ok(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// LRANGE key 0 -1: all values.
    pub(super) fn lrange(&mut self, key: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        Ok(self.list(key)?.map_or_else(Vec::new, |list| list.clone()))
    }

    /// LINDEX.
    pub(super) fn lindex(&mut self, key: &[u8], index: i64) -> Result<Option<Vec<u8>>, String> {
        Ok(self.list(key)?.and_then(|list| element(list, index).cloned()))
    }

    /// LSET of an existing value.
    pub(super) fn lset(&mut self, key: &[u8], index: i64, value: &[u8]) -> Result<(), String> {
        self.need_memory()?;
        let stored = element(self.list(key)?.ok_or("ERR no such key")?, index);
        *stored.ok_or("ERR index out of range")? = value.to_vec();
        self.log.stored(key, value);
        Ok(())
    }

    /// LPOP: removes and returns the first value.
    pub(super) fn lpop(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, String> {
        self.need_no_memory();
        let first = match self.list(key)? {
            Some(list) if !list.is_empty() => Some(list.remove(0)),
            _ => None,
        };
        self.delete_if_empty(key);
        Ok(first)
    }

    /// LREM: removes `count` equal values, from the end if it is negative, and all if it is 0.
    /// Returns their number.
    pub(super) fn lrem(&mut self, key: &[u8], count: i64, value: &[u8]) -> Result<i64, String> {
        self.need_no_memory();
        let mut removed = 0;
        while let Some(list) = self.list(key)?
            && (count == 0 || removed < count.abs())
        {
            let mut equal = (0..list.len()).filter(|index| list[*index] == value);
            let Some(index) = (if count < 0 { equal.next_back() } else { equal.next() }) else {
                break;
            };
            list.remove(index);
            removed += 1;
        }
        self.delete_if_empty(key);
        Ok(removed)
    }
}

/// A negative index counts from the end.
fn element(list: &mut [Vec<u8>], index: i64) -> Option<&mut Vec<u8>> {
    let start = if index < 0 { list.len() } else { 0 };
    list.get_mut(start.checked_add_signed(isize::try_from(index).ok()?)?)
}
