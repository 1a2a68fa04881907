//! The ticket: the identifier of a job.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use uuid::Uuid;

use crate::background::random::random_id;

/// The identifier of a job: a random version 4 UUID.
///
/// `Display`, `FromStr` and serde use the standard UUID format, such as
/// `67e55044-10b1-426f-9247-bb680e5fe0c8`. [`Queue::get`](crate::jobs::Queue::get) and
/// [`Queue::wait`](crate::jobs::Queue::wait) return the state of the job.
///
/// ```
/// use lock_runtime::jobs::Ticket;
///
/// # async fn example(ticket: lock_runtime::jobs::Ticket) -> Result<(), Box<dyn std::error::Error>> {
/// let for_the_client = ticket.to_string();
/// assert_eq!(for_the_client.parse::<Ticket>()?, ticket);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub(crate) Uuid);

impl Ticket {
    pub(crate) fn random() -> Self {
        Self(random_id())
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Ticket {
    type Err = InvalidTicket;

    fn from_str(text: &str) -> Result<Self, InvalidTicket> {
        Uuid::try_parse(text).map(Self).map_err(InvalidTicket)
    }
}

/// The error for a string that is not a valid [`Ticket`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid job ticket: expected a UUID")]
pub struct InvalidTicket(#[source] uuid::Error);

impl Serialize for Ticket {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Ticket {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_round_trips_through_string_and_json() {
        let ticket = Ticket::random();
        assert_eq!(ticket.to_string().parse::<Ticket>().unwrap(), ticket);
        let json = serde_json::to_string(&ticket).unwrap();
        assert_eq!(json, format!("\"{ticket}\""));
        assert_eq!(serde_json::from_str::<Ticket>(&json).unwrap(), ticket);
        assert!("7".parse::<Ticket>().unwrap_err().to_string().contains("UUID"));
        assert!(serde_json::from_str::<Ticket>("\"7\"").is_err());
    }
}
