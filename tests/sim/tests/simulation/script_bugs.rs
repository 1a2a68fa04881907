//! A bug in a script makes a seed fail. The seeds are among those of `cargo xtask ci --only simulation`, so that step fails,
//! too, if the library gets such a bug.

use lock_sim::batch::Servers;
use lock_sim::plan::Plan;
use lock_sim::run::run_plan;
use lock_sim::server::Patch;

/// Most bugs are found by one of the first ten. Which one finds a bug changes with every request that the library adds.
const SEEDS: u64 = 200;

const ENDED: &str = "has ended the hold of another claim";
const CHANGED: &str = "has changed the hold of another claim";

fn one_server(plan: &Plan) -> bool {
    plan.servers == 1
}

fn redlock(plan: &Plan) -> bool {
    plan.servers > 1
}

fn sharing(plan: &Plan) -> bool {
    one_server(plan) && plan.sharing > 0
}

/// Leaves out the seeds before the one that found a rare bug last, each of which takes a second.
fn sharing_from<const SEED: u64>(plan: &Plan) -> bool {
    plan.seed >= SEED && sharing(plan)
}

/// Runs seeds with `from` replaced by `to`, until one has the violation. `reaches_bug` saves the time for the other plans.
#[track_caller]
fn assert_found(reaches_bug: fn(&Plan) -> bool, from: &'static str, to: &'static str, violation: &str) {
    let plans = (0..SEEDS).map(|seed| Plan::new(seed, Servers::Both.of(seed)));
    let mut patched = false;
    for mut plan in plans.filter(reaches_bug) {
        plan.patch = Some(Patch { from, to });
        let outcome = run_plan(&plan, false);
        patched |= outcome.patched;
        if outcome.violations.iter().any(|text| text.contains(violation)) {
            assert!(outcome.patched, "the seed fails without the bug: {outcome:?}");
            return println!("seed {} finds `{to}`", plan.seed);
        }
    }
    assert!(patched, "no script contains `{from}`: adapt the patch to the scripts");
    panic!("no seed reports \"{violation}\" with `{to}` in place of `{from}`");
}

#[test]
fn a_release_without_the_token_check_fails_a_seed() {
    for plans in [one_server, redlock] {
        assert_found(plans, "if held == ARGV[1] and", "if held and", ENDED);
    }
}

#[test]
fn a_release_that_keeps_the_lock_without_the_token_check_fails_a_seed() {
    assert_found(
        redlock,
        "if held == ARGV[1] then",
        "if held then",
        "the hold of another claim",
    );
}

#[test]
fn a_release_to_the_next_waiter_without_the_token_check_fails_a_seed() {
    assert_found(one_server, "\nif not is_mine(held) then", "\nif not held then", ENDED);
}

#[test]
fn a_release_of_one_of_several_holders_without_the_token_check_fails_a_seed() {
    assert_found(
        sharing,
        "own = own_value()",
        "own = redis.call('ZRANGE', holders, 0, 0)[1]",
        ENDED,
    );
    assert_found(sharing, "  if not is_mine(held) then", "  if false then", ENDED);
}

#[test]
fn a_renewal_without_the_token_check_fails_a_seed() {
    assert_found(redlock, "if held == ARGV[i] then", "if held then", CHANGED);
}

#[test]
fn a_renewal_of_one_of_several_holders_without_the_token_check_fails_a_seed() {
    assert_found(
        sharing_from::<24>,
        "redis.pcall('ZSCORE', holders, value)",
        "tostring(now + 1)",
        "has added a holder without a fence",
    );
}

#[test]
fn an_acquire_that_ignores_the_holder_fails_a_seed() {
    for plans in [one_server, redlock] {
        assert_found(plans, "ARGV[1], 'NX', 'PX'", "ARGV[1], 'PX'", ENDED);
    }
    assert_found(one_server, "if not held or is_mine(held) then", "if true then", ENDED);
    assert_found(
        sharing_from::<12>,
        "not held or is_compatible(mode, mode_of(held))",
        "true",
        "two holders at once",
    );
}

#[test]
fn an_acquire_that_ignores_the_number_of_permits_fails_a_seed() {
    assert_found(sharing_from::<30>, "can and count < most", "can", "too many holders");
}
