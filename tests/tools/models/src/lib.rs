//! Models of the protocols, small enough for a model checker to visit every state.
//!
//! [`lease`] has leases on one server, and [`redlock`] has three servers with fencing tokens. Their
//! steps name the functions of the runtime that they stand for. [`holders`] has shared locks,
//! permits, several keys and wait queues. Each safeguard can be removed, and the checker must then
//! find a violation.
//!
//! Time advances in ticks, and a ttl has three. No step is forced: a client that stops is paused or
//! killed, and a request that never arrives is lost. The models bound the number of claims and
//! retries, but not time. They leave out the wire format and real durations.

pub mod holders;
pub mod lease;
pub mod redlock;

/// A key's ttl, in ticks.
pub const TTL: u8 = 3;

/// The current time, which is constant. To keep the number of states finite, a tick decrements
/// every stored time instead, down to 0.
pub const NOW: u8 = TTL;

/// The number of ticks by which a server with a fast clock may expire a key early.
pub const SKEW: u8 = 1;

/// The ticks that a client subtracts from the ttl to allow for [`SKEW`].
pub const DRIFT: u8 = 1;
