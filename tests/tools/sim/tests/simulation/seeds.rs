//! Runs seeds, and checks that they are deterministic.

use lock_sim::batch::{Batch, Servers};
use lock_sim::plan::Plan;
use lock_sim::run;
use lock_sim::run::run_plan;

/// Multiplies the number of seeds. It is 1 by default, because an unoptimized seed takes about a
/// second. `cargo xtask ci --only seeds` raises it.
pub(crate) const SCALE: u64 = if option_env!("LOCK_SIM_THOROUGH").is_some() {
    50
} else {
    1
};
const SEEDS: u64 = if SCALE == 1 { 20 } else { 1_000 };

#[test]
fn no_seed_violates_any_invariant() {
    let batch = Batch {
        seeds: 0..SEEDS,
        servers: Servers::Both,
        threads: 2,
    };
    let summary = batch.run(|progress| println!("{progress}"));
    assert!(summary.failed.is_empty(), "{summary}");
    // Runs in which nothing happens prove nothing.
    assert!(summary.tally.acquired > SEEDS, "{summary}");
    assert!(summary.tally.conflicts > SEEDS / 2, "{summary}");
    assert!(summary.tally.unavailable > 0, "{summary}");
    assert!(summary.tally.abandoned > 0 && summary.tally.reentered > 0, "{summary}");
    assert!(summary.tally.several > 0 && summary.tally.joined > 0, "{summary}");
    assert!(summary.tally.refused > 0, "no stale write was ever tried: {summary}");
    for reason in ["expired", "maxhold"] {
        assert!(summary.tally.lost.contains_key(reason), "{reason}: {summary}");
    }
}

#[test]
fn partial_outage_does_not_affect_other_leases() {
    for servers in [1, 5] {
        let outcomes: Vec<_> = (0..SEEDS / 5)
            .map(|seed| run_plan(&Plan::partial(seed, servers), false))
            .collect();
        for outcome in &outcomes {
            assert!(outcome.violations.is_empty(), "{outcome:?}");
        }
        assert!(outcomes.iter().map(|outcome| outcome.tally.acquired).sum::<u64>() > SEEDS / 5);
    }
    // As a control, verify that the machine that is cut off does lose leases.
    let loses = |seed| {
        let plan = Plan {
            spared: 0..1,
            ..Plan::partial(seed, 1)
        };
        run_plan(&plan, false)
            .violations
            .iter()
            .any(|text| text.contains("healthy part"))
    };
    assert!((0..30).any(loses));
}

#[test]
fn same_seed_produces_same_run() {
    for servers in [1, 5] {
        for seed in 0..SCALE {
            let (first, second) = (run(seed, servers, false), run(seed, servers, false));
            assert!(first.events > 50, "{first:?}");
            assert_eq!(
                (first.hash, first.events, first.simulated),
                (second.hash, second.events, second.simulated),
                "seed {seed} with {servers} servers"
            );
        }
    }
}
