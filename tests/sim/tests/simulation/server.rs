//! The parts of the simulated server: its clock, and the protocol.

use std::time::Duration;

use lock_sim::server::ServerClock;
use lock_sim::server::resp::{NoCommand, command, next_command};

#[test]
fn a_hundredth_faster_is_ten_milliseconds_in_a_second() {
    let clock = ServerClock {
        faster: 10_000,
        ahead: 0,
    };
    let start = clock.micros(Duration::ZERO);
    assert_eq!(clock.micros(Duration::from_secs(1)) - start, 1_010_000);
}

#[test]
fn a_command_is_read_when_all_of_it_is_there() {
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
fn what_is_no_command_is_refused() {
    assert_eq!(next_command(&mut b"GET / HTTP/1.1\r\n".to_vec()), Err(NoCommand));
}
