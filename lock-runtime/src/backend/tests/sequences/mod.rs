//! Random sequences of requests, to which each server must give the same answers as the memory
//! backend. `LOCK_TESTS_SEEDS=7` or `LOCK_TESTS_SEEDS=0..1000` chooses other seeds.
//!
//! The answers do not depend on time. Nothing expires, and the calls' waits differ by whole hours,
//! or not at all.
//!
//! Callers send what the runtime would, so the sequences take each server's shortcuts as well as
//! its long way. On Redis, a first try is a plain `SET`, `acquire_once.lua` or
//! `acquire_holder.lua`, and its release is `release_batch.lua`, `release_once.lua` or
//! `release_holder.lua`.

mod generator;
mod steps;

use std::fmt::Write as _;
use std::ops::Range;

use self::steps::{Answer, Run, Step};
use super::Fixture;

const DEFAULT_SEEDS: Range<u64> = 0..100;

/// The steps of one seed, each with its answer in memory.
type Sequence = Vec<(Step, Answer)>;

#[tokio::test]
async fn answers_on_redis_agree_with_memory() {
    compare(&Fixture::on_redis().await).await;
}

#[tokio::test]
async fn answers_on_postgres_agree_with_memory() {
    compare(&Fixture::on_postgres().await).await;
}

async fn compare(fixture: &Fixture) {
    for seed in seeds() {
        // The memory backend needs a runtime of its own, whose clock it can pause.
        let sequence = std::thread::spawn(move || run_in_memory(seed)).join();
        let sequence = sequence.unwrap_or_else(|_| panic!("LOCK_TESTS_SEEDS={seed} panics in memory"));
        let mut run = Run::new(fixture, seed);
        for (index, (step, expected)) in sequence.iter().enumerate() {
            let answer = run.take(step).await;
            assert!(
                answer == *expected && !answer.is_always_wrong(),
                "LOCK_TESTS_SEEDS={seed}: the server answers the last step with {answer:?}. In memory:\n{}",
                describe(&sequence[..=index])
            );
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run_in_memory(seed: u64) -> Sequence {
    generator::generate(&Fixture::in_memory().await, seed).await
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("LOCK_TESTS_SEEDS") else {
        return DEFAULT_SEEDS;
    };
    let number = |text: &str| text.parse().expect("write `LOCK_TESTS_SEEDS=7`, or `0..100`");
    let seeds = match text.split_once("..") {
        Some((start, end)) => number(start)..number(end),
        None => number(&text)..number(&text) + 1,
    };
    assert!(!seeds.is_empty(), "the range `{text}` has no seed");
    seeds
}

fn describe(sequence: &[(Step, Answer)]) -> String {
    let mut text = String::new();
    for (step, answer) in sequence {
        writeln!(text, "  {step:?} => {answer:?}").unwrap();
    }
    text
}
