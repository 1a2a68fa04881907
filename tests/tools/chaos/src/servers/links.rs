//! Faults of the link to a server, injected by its proxy.

use std::thread;
use std::time::Duration;

use fastrand::Rng;
use lock_tests::Proxy;

use super::Fault;

/// Breaks the link for `length`. Returns false if `fault` is not a link fault.
pub(super) fn inject(link: &Proxy, fault: Fault, length: Duration, random: &mut Rng) -> bool {
    let begin = begin(link, fault, random);
    if begin {
        thread::sleep(length);
        end(link, fault);
    }
    begin
}

/// Starts the fault. Returns false if it is not a link fault.
pub(crate) fn begin(link: &Proxy, fault: Fault, random: &mut Rng) -> bool {
    match fault {
        Fault::Cut => {
            link.refuse(true);
            link.cut();
        }
        Fault::Freeze => link.freeze(),
        Fault::HoldBack => link.hold_back(),
        Fault::LoseReplies => link.swallow_replies(true),
        Fault::Delay => link.delay(Duration::from_millis(random.u64(5..700))),
        _ => return false,
    }
    true
}

/// Ends the fault.
pub(crate) fn end(link: &Proxy, fault: Fault) {
    match fault {
        Fault::Cut => link.refuse(false),
        Fault::Freeze => link.thaw(),
        Fault::HoldBack => link.let_through(),
        Fault::LoseReplies => {
            // After a lost reply, a client would match later replies with the wrong requests. So
            // close all connections before replies pass again.
            link.refuse(true);
            link.cut();
            link.swallow_replies(false);
            link.refuse(false);
        }
        Fault::Delay => link.delay(Duration::ZERO),
        _ => {}
    }
}
