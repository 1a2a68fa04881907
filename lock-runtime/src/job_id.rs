//! The identifier of a job.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use uuid::Uuid;

/// The identifier of a job: a random version 4 UUID.
///
/// `Display`, `FromStr` and serde use the standard UUID format, such as
/// `67e55044-10b1-426f-9247-bb680e5fe0c8`. [`Queue::get`](crate::jobs::Queue::get) and
/// [`Queue::wait`](crate::jobs::Queue::wait) return the state of the job.
///
/// ```
/// use lock_runtime::jobs::JobId;
///
/// # async fn example(id: lock_runtime::jobs::JobId) -> Result<(), Box<dyn std::error::Error>> {
/// let for_the_client = id.to_string();
/// assert_eq!(for_the_client.parse::<JobId>()?, id);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub(crate) Uuid);

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for JobId {
    type Err = InvalidJobId;

    fn from_str(text: &str) -> Result<Self, InvalidJobId> {
        Uuid::try_parse(text).map(Self).map_err(InvalidJobId)
    }
}

/// The error for a string that is not a valid [`JobId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid job ID: expected a UUID")]
pub struct InvalidJobId(#[source] uuid::Error);

impl Serialize for JobId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for JobId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_through_string_and_json() {
        let id = JobId(Uuid::from_u128(0x67e5_5044_10b1_426f_9247_bb68_0e5f_e0c8));
        assert_eq!(id.to_string().parse::<JobId>().unwrap(), id);
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(json, format!("\"{id}\""));
        assert_eq!(serde_json::from_str::<JobId>(&json).unwrap(), id);
        assert!("7".parse::<JobId>().unwrap_err().to_string().contains("UUID"));
        assert!(serde_json::from_str::<JobId>("\"7\"").is_err());
    }
}
