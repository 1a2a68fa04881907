//! Finds out whether a key is invalid, and says why.

use crate::error::LockError;
use crate::key::{Key, Keys, RESERVED_PREFIX};

/// The maximum length of an encoded key, without the namespace.
const MAX_KEY_BYTES: usize = 1_024;

impl Key {
    /// Creates a key from a string without encoding it, and validates it.
    ///
    /// ```
    /// use lock_runtime::Key;
    ///
    /// assert!(Key::new("order:7").is_ok());
    /// assert!(Key::new("").is_err());
    /// ```
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidKey`] if the key is empty, has more than 1,024 bytes, or begins with
    /// `distributed-lock:`, the prefix of this library's own keys.
    pub fn new(key: impl Into<String>) -> Result<Self, LockError> {
        let key = Self::from(key.into());
        key.check()?;
        Ok(key)
    }

    pub(crate) fn check(&self) -> Result<(), LockError> {
        let reason = match self.as_str().len() {
            0 => "the key is empty".to_owned(),
            1..=MAX_KEY_BYTES if self.as_str().starts_with(RESERVED_PREFIX) => format!(
                "keys that begin with `{RESERVED_PREFIX}` are reserved for this library; use a different prefix"
            ),
            1..=MAX_KEY_BYTES => return Ok(()),
            length => format!(
                "the key is too long ({length} bytes including any percent-encoding, limit {MAX_KEY_BYTES}); use a \
                 shorter identifier or a hash"
            ),
        };
        let key = self.shortened();
        Err(LockError::InvalidKey { key, reason })
    }
}

impl Keys {
    pub(crate) fn check(&self) -> Result<(), LockError> {
        if self.all().is_empty() {
            let reason = "`lock_all` needs at least one key".to_owned();
            return Err(LockError::InvalidKey {
                key: Key::empty(),
                reason,
            });
        }
        self.all().iter().try_for_each(Key::check)
    }
}

/// The same as [`Key::new`].
impl std::str::FromStr for Key {
    type Err = LockError;

    fn from_str(key: &str) -> Result<Self, LockError> {
        Self::new(key)
    }
}

/// Validates the key, like [`Key::new`].
#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Key {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}
