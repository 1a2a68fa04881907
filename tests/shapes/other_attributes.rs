//! An attribute below `#[distributed_lock]` works as it would without it.

use crate::mock_runtime::{Noted, Refused, events};
use crate::run;
use lock_runtime::{LockError, distributed_lock};
use tracing::instrument;

/// Mimics a web framework's extractor. It has no `Debug`, so `#[instrument]` cannot record it.
struct Path<T>(T);

struct State {
    name: String,
    _pool: Path<u8>,
}

#[distributed_lock(key = "attributes:<id>")]
#[instrument(fields(order = id))]
async fn pattern_binding(Path(id): Path<u64>) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "attributes:<id>")]
#[instrument]
async fn unnamed_parameters(_: Path<u8>, (id, _): (u64, Path<u8>), State { .. }: State) -> Result<u64, LockError> {
    Ok(id)
}

#[distributed_lock(key = "attributes:<name>")]
#[instrument(skip(name), fields(length = name.len()))]
async fn rest_pattern(Path(State { name, .. }): Path<State>) -> Result<usize, LockError> {
    Ok(name.len())
}

#[distributed_lock(key = "attributes")]
#[tokio::main(flavor = "current_thread")]
async fn made_synchronous() -> Result<u8, LockError> {
    Ok(1)
}

#[test]
fn other_attributes_see_pattern_bindings() {
    let state = || State {
        name: "abc".into(),
        _pool: Path(0),
    };
    assert_eq!(run(pattern_binding(Path(1))).unwrap(), 1);
    let call = unnamed_parameters(Path(0), (2, Path(0)), state());
    assert_eq!(run(call).unwrap(), 2);
    assert_eq!(run(rest_pattern(Path(state()))).unwrap(), 3);
    // `run` has installed the manager that this function needs.
    assert_eq!(made_synchronous().unwrap(), 1);
}

#[test]
fn parameters_drop_before_release_under_instrument() {
    #[distributed_lock(key = "k", crate = crate::mock_runtime)]
    #[instrument(skip_all)]
    async fn locked(a: Noted, _: Noted, (b, _): (Noted, Noted), Path(c): Path<Noted>) -> Result<(), Refused> {
        // Use the parameters out of order, which must not change their drop order.
        let _ = (&b, &a, &c);
        Ok(())
    }
    events();
    let call = locked(Noted("a"), Noted("_"), (Noted("b"), Noted("rest")), Path(Noted("c")));
    run(call).unwrap();
    assert_eq!(events(), "c b rest _ a UNLOCK");
}
