//! `#[distributed_lock]` above other attributes: they see the function as if they stood alone.

use crate::mock_runtime::{Noted, Refused, events};
use crate::run;
use lock_runtime::{LockError, distributed_lock};
use tracing::instrument;

/// As the extractors of web frameworks; without `Debug`.
struct Path<T>(T);

struct State {
    name: String,
    _pool: Path<u8>,
}

#[distributed_lock(key = "attributes:<id>")]
#[instrument(fields(order = id))]
async fn a_name_in_a_pattern(Path(id): Path<u64>) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "attributes:<id>")]
#[instrument]
async fn nothing_is_recorded_that_has_no_name(
    _: Path<u8>,
    (id, _): (u64, Path<u8>),
    State { .. }: State,
) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "attributes:<name>")]
#[instrument(skip(name), fields(length = name.len()))]
async fn a_name_beside_a_rest(Path(State { name, .. }): Path<State>) -> Result<usize, LockError> {
    Ok(name.len())
}

#[distributed_lock(key = "attributes")]
#[tokio::main(flavor = "current_thread")]
async fn another_signature() -> Result<u8, LockError> {
    Ok(1)
}

#[test]
fn names_in_patterns_are_there_for_other_attributes() {
    let state = || State {
        name: "abc".into(),
        _pool: Path(0),
    };
    assert_eq!(run(a_name_in_a_pattern(Path(1))).unwrap(), 1);
    let call = nothing_is_recorded_that_has_no_name(Path(0), (2, Path(0)), state());
    assert_eq!(run(call).unwrap(), 2);
    assert_eq!(run(a_name_beside_a_rest(Path(state()))).unwrap(), 3);
    // The manager is installed by now.
    assert_eq!(another_signature().unwrap(), 1);
}

#[test]
fn parameters_are_dropped_before_the_lock_also_under_another_attribute() {
    #[distributed_lock(key = "k", crate = crate::mock_runtime)]
    #[instrument(skip_all)]
    async fn locked(a: Noted, _: Noted, (b, _): (Noted, Noted), Path(c): Path<Noted>) -> Result<(), Refused> {
        // In another order than they are declared in.
        let _ = (&b, &a, &c);
        Ok(())
    }
    events();
    let call = locked(Noted("a"), Noted("_"), (Noted("b"), Noted("rest")), Path(Noted("c")));
    run(call).unwrap();
    assert_eq!(events(), "c b rest _ a UNLOCK");
}
