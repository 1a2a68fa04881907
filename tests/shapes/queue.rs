//! What a function with `on_conflict = "queue"` stores, and how a worker calls it.

use crate::mock_runtime::__private::queue::{JobRun, called, conflict_next_call};
use crate::mock_runtime::__private::{keys, specs};
use crate::mock_runtime::{self, Noted, Refused, current, events, lose_next_lease, note};
use crate::{every_queue, run};

use lock_runtime::{LockManager, distributed_lock};
use lock_tests::traces::{Traced, Traces};
use std::any::TypeId;
use std::time::Duration;

/// Runs the function that was called last as a job, and returns its report.
fn report(job_run: JobRun) -> String {
    let running = (called().run)(job_run.clone());
    run(running);
    job_run.report()
}

struct Db(&'static str);

#[distributed_lock(
    key = "order:<id>", on_conflict = "queue", retry_delay = "2s", attempts = 7, ttl = "9s", formerly = ["shop::send"],
    crate = crate::mock_runtime
)]
async fn ship(
    #[state] db: &Db,
    id: u64,
    #[serde(alias = "memo", alias = "text")] note: String,
    #[serde(default)] copies: Option<u8>,
    #[state] (a, _): &(u8, u8),
    #[serde(default = "three")] mut r#type: u8,
) -> Result<(), Refused> {
    assert!(current().is_some());
    r#type += 1;
    mock_runtime::note(format!("{} {id} {note} {copies:?} {a} {type}", db.0));
    if id == 0 { Err(Refused) } else { Ok(()) }
}

fn three() -> u8 {
    3
}

#[test]
fn free_lock_runs_body() {
    run(ship(&Db("db"), 7, "x".to_owned(), Some(2), &(1, 2), 5)).unwrap();
    assert_eq!(events(), "db 7 x Some(2) 1 6 UNLOCK");
    assert_eq!(keys(), ["order:7"]);
    let spec = specs().remove(0);
    assert!(spec.contains("\"queue\"") && spec.contains("ttl: Some(9s)"), "{spec}");
}

#[test]
fn held_lock_enqueues_arguments_by_name() {
    conflict_next_call();
    run(ship(&Db("db"), 7, "x".to_owned(), Some(2), &(1, 2), 5)).unwrap();
    assert_eq!(events(), r#"{"copies":2,"id":7,"note":"x","type":5}"#);
}

#[test]
fn function_registers_its_options_and_parameters() {
    drop(run(ship(&Db("db"), 7, String::new(), None, &(1, 2), 5)));
    let function = called();
    assert_eq!(function.path, "shapes::queue::ship");
    assert_eq!((function.delay, function.attempts), (Duration::from_secs(2), 7));
    assert_eq!(function.formerly, ["shop::send"]);
    let inputs: Vec<_> = function.inputs.iter().map(|input| input.input()).collect();
    let (db, pair) = (Ok(TypeId::of::<Db>()), Ok(TypeId::of::<(u8, u8)>()));
    assert_eq!(inputs, [db, Err("id"), Err("note"), Err("copies"), pair, Err("type")]);
}

#[test]
fn worker_passes_stored_arguments_and_state_values() {
    drop(run(ship(&Db("db"), 7, String::new(), None, &(1, 2), 5)));
    events();
    let job_run = |arguments| JobRun::of(arguments).with_state(Db("lent")).with_state((8_u8, 9_u8));
    assert_eq!(
        report(job_run(
            r#"{"type": 4, "copies": 1, "note": "new", "id": 6, "more": 1}"#
        )),
        "ended: Ok(())"
    );
    assert_eq!(events(), "lent 6 new Some(1) 8 5 UNLOCK");
    assert_eq!(report(job_run(r#"{"id": 6, "text": "old"}"#)), "ended: Ok(())");
    assert_eq!(events(), "lent 6 old None 8 4 UNLOCK");
    assert_eq!(report(job_run(r#"{"id": 0, "memo": ""}"#)), "ended: Err(\"Refused\")");
}

#[test]
fn unreadable_job_is_reported_without_running_body() {
    drop(run(ship(&Db("db"), 7, String::new(), None, &(1, 2), 5)));
    events();
    let states = |arguments| JobRun::of(arguments).with_state(Db("lent")).with_state((8_u8, 9_u8));
    assert_eq!(report(states(r#"{"id": 6}"#)), "unreadable: no argument note");
    assert!(report(states(r#"{"id": "x", "note": ""}"#)).starts_with("unreadable: invalid type"));
    let stateless = JobRun::of(r#"{"id": 6, "note": ""}"#).with_state(Db("lent"));
    assert_eq!(report(stateless), "unreadable: no state (u8, u8)");
    assert_eq!(events(), "");
}

#[test]
fn parameter_may_share_name_with_function() {
    #[distributed_lock(key = "<again>", on_conflict = "queue", crate = crate::mock_runtime)]
    async fn again(again: u8) -> Result<(), Refused> {
        note(format!("{again}"));
        Ok(())
    }
    run(again(1)).unwrap();
    assert_eq!(report(JobRun::of(r#"{"again": 2}"#)), "ended: Ok(())");
    assert_eq!(events(), "1 UNLOCK 2 UNLOCK");
}

#[test]
fn compensation_gets_state_values_and_arguments() {
    #[distributed_lock(key = "k", on_conflict = "queue", compensate = undo(db, id, &reason), crate = crate::mock_runtime)]
    async fn pending(#[state] db: &Db, id: u8) -> Result<(), Refused> {
        let _db = db;
        note(format!("{id}"));
        std::future::pending().await
    }
    async fn undo(db: &Db, id: u8, reason: &mock_runtime::LostReason) -> Result<(), Refused> {
        note(format!("{} {id} {reason:?}", db.0));
        Err(Refused)
    }
    lose_next_lease();
    assert_eq!(run(pending(&Db("db"), 1)), Err(Refused));
    assert_eq!(events(), "1 UNLOCK db 1 Taken");
    lose_next_lease();
    let job_run = JobRun::of(r#"{"id": 2}"#).with_state(Db("lent"));
    assert_eq!(report(job_run), "ended: Err(\"Refused\")");
    assert_eq!(events(), "2 UNLOCK lent 2 Taken");
}

/// A [`Noted`] that serializes as `null`.
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(from = "()", into = "()")]
struct Dropped(#[allow(dead_code)] Noted);

impl From<()> for Dropped {
    fn from((): ()) -> Dropped {
        Dropped(Noted("argument"))
    }
}

impl From<Dropped> for () {
    fn from(_: Dropped) {}
}

impl Clone for Dropped {
    fn clone(&self) -> Dropped {
        Dropped(Noted("clone"))
    }
}

#[test]
fn job_parameters_drop_before_release() {
    #[distributed_lock(key = "k", on_conflict = "queue", crate = crate::mock_runtime)]
    #[allow(unused_variables, reason = "an unused parameter must be dropped too")]
    async fn unused(_first: Dropped, second: Dropped, fails: bool) -> Result<(), Refused> {
        let _local = Noted("local");
        if fails { Err(Refused) } else { Ok(()) }
    }
    let arguments = || (Dropped(Noted("first")), Dropped(Noted("second")));
    for fails in [false, true] {
        let (first, second) = arguments();
        drop(run(unused(first, second, fails)));
        assert_eq!(events(), "local second first UNLOCK");
    }
    conflict_next_call();
    let (first, second) = arguments();
    run(unused(first, second, false)).unwrap();
    assert_eq!(
        events(),
        r#"clone clone {"_first":null,"fails":false,"second":null} second first"#
    );
}

#[test]
fn worker_warns_about_each_function_with_missing_state() {
    let locks = LockManager::in_memory();
    let lacking = |worker: lock_runtime::jobs::Worker| {
        let traces = Traces::default();
        tracing::subscriber::with_default(traces.clone(), || run(worker.run_until(async {})).unwrap());
        let warnings = traces.events(Traced::is_warning);
        warnings
            .iter()
            .map(|warning| warning.fields.to_string())
            .filter(|text| !text.contains("advice::"))
            .collect::<Vec<_>>()
    };
    let all = lacking(locks.worker());
    assert!(all.iter().any(|text| text.contains("every_queue::")), "{all:?}");
    let one = lacking(every_queue::lend_all_but_one(locks.worker()));
    assert!(!one.is_empty() && one.len() < all.len(), "{one:?}");
    assert!(
        one.iter()
            .all(|text| text.contains("needs a `#[state]` value of type `u8`")),
        "{one:?}"
    );
}
