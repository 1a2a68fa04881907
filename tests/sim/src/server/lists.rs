//! Lists. The library has none, so they stand for another program's key of the wrong type.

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
        self.need_memory()?;
        let count = match self.list(key)? {
            Some(list) => {
                list.push(value.to_vec());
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

    /// LRANGE key 0 -1: all values.
    pub(super) fn lrange(&mut self, key: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        Ok(self.list(key)?.map_or_else(Vec::new, |list| list.clone()))
    }
}
