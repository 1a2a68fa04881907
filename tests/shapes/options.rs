//! Every option reaches the runtime unchanged.

use crate::mock_runtime::__private::{keys, specs};
use crate::mock_runtime::{Refused, events};
use crate::run;
use lock_runtime::distributed_lock;

/// Runs `future`, which must make one locked call, and returns the options that the call set.
fn spec(future: impl Future<Output = Result<(), Refused>>) -> String {
    specs();
    run(future).unwrap();
    let specs = specs();
    assert_eq!(specs.len(), 1, "{specs:?}");
    let fields = specs[0].trim_start_matches("CallOptions { ").trim_end_matches(" }");
    // Remove `site`, which `runtime_receives_key_template_and_function_path` tests.
    let fields = fields.replace(r#"site: ("k", "shapes::options::locked"), "#, "");
    let set = fields
        .split(", ")
        .filter(|field| !field.ends_with(": None") && !field.ends_with(": false"));
    set.collect::<Vec<_>>().join(", ")
}

const BRANCHES: u32 = 3;

macro_rules! options {
    ($($name:ident: ($($option:tt)*) => $expected:literal;)*) => {
        $(#[test]
        fn $name() {
            #[distributed_lock(key = "k", crate = crate::mock_runtime, $($option)*)]
            async fn locked() -> Result<(), Refused> {
                Ok(())
            }
            assert_eq!(spec(locked()), $expected);
        })*
    };
}

#[test]
fn runtime_receives_key_template_and_function_path() {
    #[distributed_lock(key = "order:<id>", crate = crate::mock_runtime)]
    async fn by_template(id: u64) -> Result<(), Refused> {
        Ok(())
    }
    #[distributed_lock(key = id.to_string(), crate = crate::mock_runtime)]
    async fn by_expression(id: u64) -> Result<(), Refused> {
        Ok(())
    }
    #[distributed_lock(key = ["order:<id>", id.to_string(), "stock"], crate = crate::mock_runtime)]
    async fn by_a_list(id: u64) -> Result<(), Refused> {
        Ok(())
    }
    specs();
    run(async {
        by_template(1).await.unwrap();
        by_expression(1).await.unwrap();
        by_a_list(1).await.unwrap();
    });
    let specs = specs();
    assert!(
        specs[0].contains(r#"site: ("order:<id>", "shapes::options::by_template")"#),
        "{specs:?}"
    );
    assert!(
        specs[1].contains(r#"site: ("", "shapes::options::by_expression")"#),
        "{specs:?}"
    );
    assert!(
        specs[2].contains(r#"site: ("order:<id> + stock", "shapes::options::by_a_list")"#),
        "{specs:?}"
    );
}

options! {
    default_policy_is_fail: () => r#"policy: "fail""#;
    on_conflict_fail: (on_conflict = "fail") => r#"policy: "fail""#;
    on_conflict_retry: (on_conflict = "retry") => r#"policy: "retry""#;
    on_conflict_skip: (on_conflict = "skip") => r#"policy: "skip""#;
    ttl: (ttl = "1m 30s") => r#"policy: "fail", ttl: Some(90s)"#;
    wait: (on_conflict = "retry", wait = "1500ms") => r#"policy: "retry", wait: Some(1.5s)"#;
    wait_forever: (on_conflict = "retry", wait = "forever") => r#"policy: "retry", wait_forever: true"#;
    backoff: (on_conflict = "retry", backoff = "5ms..1s") => r#"policy: "retry", backoff: Some((5ms, 1s))"#;
    renew: (ttl = "10s", renew = "5s") => r#"policy: "fail", ttl: Some(10s), renew_every: Some(5s)"#;
    renew_false: (renew = false) => r#"policy: "fail", never_renew: true"#;
    max_hold: (ttl = "10s", max_hold = "10s") => r#"policy: "fail", ttl: Some(10s), max_hold: Some(10s)"#;
    hold_at_least: (hold_at_least = "1h") => r#"policy: "fail", hold_at_least: Some(3600s)"#;
    on_lost_abort: (on_lost = "abort") => r#"policy: "fail""#;
    on_lost_continue: (on_lost = "continue") => r#"policy: "fail", continue_when_lost: true"#;
    reentrant: (reentrant) => r#"policy: "fail", reentrant: true"#;
    reentrant_true: (reentrant = true) => r#"policy: "fail", reentrant: true"#;
    reentrant_false: (reentrant = false) => r#"policy: "fail""#;
    shared: (shared) => r#"policy: "fail", shared: true"#;
    shared_true: (shared = true) => r#"policy: "fail", shared: true"#;
    shared_false: (shared = false) => r#"policy: "fail""#;
    permits: (permits = 4) => r#"policy: "fail", permits: Some(4)"#;
    permits_from_constant: (permits = BRANCHES) => r#"policy: "fail", permits: Some(3)"#;
    trailing_comma: (reentrant,) => r#"policy: "fail", reentrant: true"#;
}

#[test]
fn template_accepts_parameters_fields_and_methods() {
    struct Order {
        id: u64,
        lines: (u8, (u8, u8)),
    }
    impl Order {
        fn total(&self) -> u64 {
            self.id * 10
        }
    }
    #[distributed_lock(key = "order:<order.id>/<order.lines.1.0>#<order.total()>|<name.len()>", crate = crate::mock_runtime)]
    async fn locked(order: &Order, name: &str) -> Result<(), Refused> {
        let _ = (order, name);
        Ok(())
    }
    keys();
    let lines = (1, (2, 3));
    run(locked(&Order { id: 7, lines }, "abc")).unwrap();
    assert_eq!(keys(), ["order:7/2#70|3"]);
}

#[test]
fn doubled_brackets_are_literal() {
    #[distributed_lock(key = "a<<b>>:<<<id>>>", crate = crate::mock_runtime)]
    async fn locked(id: u8) -> Result<u8, Refused> {
        Ok(id)
    }
    keys();
    run(locked(1)).unwrap();
    assert_eq!(keys(), ["a<b>:<1>"]);
}

#[test]
fn key_expression_is_used_verbatim() {
    const NAME: &str = "constant";
    #[distributed_lock(key = NAME, crate = crate::mock_runtime)]
    async fn constant() -> Result<(), Refused> {
        Ok(())
    }
    #[distributed_lock(key = concat!("a", "<b>"), crate = crate::mock_runtime)]
    async fn macro_call() -> Result<(), Refused> {
        Ok(())
    }
    #[distributed_lock(key = format!("{a}-{}", b + 1), crate = crate::mock_runtime)]
    async fn parameters(a: &str, b: u8) -> Result<(), Refused> {
        let _ = (a, b);
        Ok(())
    }
    #[distributed_lock(key = if cached { "x" } else { "y" }, crate = crate::mock_runtime)]
    async fn branch(cached: bool) -> Result<bool, Refused> {
        Ok(cached)
    }
    keys();
    run(async {
        constant().await.unwrap();
        macro_call().await.unwrap();
        parameters("p", 1).await.unwrap();
        branch(true).await.unwrap();
    });
    assert_eq!(keys(), ["constant", "a<b>", "p-2", "x"]);
}

#[test]
fn manager_accepts_expression_over_parameters() {
    struct Shop {
        locks: (u8, u8),
    }
    impl Shop {
        #[distributed_lock(key = "k", manager = self.locks, crate = crate::mock_runtime)]
        async fn field(&self) -> Result<(), Refused> {
            Ok(())
        }
        #[distributed_lock(key = "k", manager = *locks, crate = crate::mock_runtime)]
        async fn dereferenced(locks: &u8) -> Result<u8, Refused> {
            Ok(*locks)
        }
    }
    events();
    run(Shop { locks: (1, 2) }.field()).unwrap();
    run(Shop::dereferenced(&1)).unwrap();
    assert_eq!(events(), "manager UNLOCK manager UNLOCK");
}
