//! The parts of the simulated server: its clock, and the protocol.

use std::time::Duration;

use lock_sim::server::ServerClock;
use lock_sim::server::resp::{NoCommand, command, next_command};

#[test]
fn server_clock_drifts_at_its_rate() {
    let clock = ServerClock {
        faster: 10_000,
        ahead: 0,
    };
    let start = clock.micros(Duration::ZERO);
    assert_eq!(clock.micros(Duration::from_secs(1)) - start, 1_010_000);
}

#[test]
fn parser_waits_for_complete_command() {
    let whole = command(&["SET", "a", "1\r\n2"]);
    for cut in 0..whole.len() {
        let mut buffer = whole[..cut].to_vec();
        assert_eq!(next_command(&mut buffer), Ok(None), "{cut}");
        assert_eq!(buffer.len(), cut, "nothing is taken before all is there");
    }
    let mut buffer = whole;
    buffer.extend_from_slice(&command(&["PING"]));
    let parts = next_command(&mut buffer).ok().flatten();
    assert_eq!(parts, Some(vec![b"SET".to_vec(), b"a".to_vec(), b"1\r\n2".to_vec()]));
    assert_eq!(next_command(&mut buffer), Ok(Some(vec![b"PING".to_vec()])));
    assert!(buffer.is_empty());
}

#[test]
fn parser_rejects_other_protocols() {
    assert_eq!(next_command(&mut b"GET / HTTP/1.1\r\n".to_vec()), Err(NoCommand));
}
