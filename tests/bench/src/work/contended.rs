//! Many tasks that contend for one key.

use std::time::Duration;

use anyhow::Result;

use super::{on_tasks, ready};
use crate::clients::Client;
use crate::clock::{micros, now};
use crate::protocol::Outcome;
use crate::report::Failures;

/// The measured key. The warm-up uses another one.
const KEY: u32 = 1000;
const WARM: u32 = 1001;

pub(super) async fn one_key<C: Client>(client: C, tasks: u32, each: u32, body: Duration) -> Result<Outcome> {
    let warm = client.clone();
    on_tasks(4, move |_| {
        let client = warm.clone();
        async move { client.enter(WARM, async {}).await }
    })
    .await?;

    let started = ready().await?;

    let all = on_tasks(tasks, |_| {
        let client = client.clone();
        async move {
            let mut calls = Vec::with_capacity(each as usize);
            let mut failures = Failures::default();
            for _ in 0..each {
                let requested = now();
                let (mut entered, mut left) = (0, 0);
                let result = client
                    .enter(KEY, async {
                        entered = now();

                        if !body.is_zero() {
                            tokio::time::sleep(body).await;
                        }

                        left = now();
                    })
                    .await;
                if failures.record(result).is_some() {
                    calls.push((requested, entered, left));
                }
            }
            Ok((calls, failures))
        }
    })
    .await?;

    let (calls, failures) = Failures::merge(all);
    let mut outcome = started.over(
        calls
            .iter()
            .map(|(requested, entered, _)| micros(*requested, *entered))
            .collect(),
    );
    outcome.bodies = calls.into_iter().map(|(_, entered, left)| (entered, left)).collect();

    outcome.failures = failures;
    Ok(outcome)
}
