//! Draws the steps of a seed. It takes them in memory, and so knows who holds and who waits.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use fastrand::Rng;

use super::Sequence;
use super::steps::{Answer, Call, CallId, Kind, Run, Step};
use crate::backend::WaitsFor;
use crate::backend::tests::Fixture;
use crate::options::LockMode::{self, Exclusive, Permits, Shared};

const ACTIONS: usize = 50;
/// The most calls that hold or wait at once.
const MAX_CALLS: usize = 7;

// A seed draws one row of each table. With all options at once, most claims would only be refused.
const KEYS: &[&[char]] = &[&['a'], &['a', 'b'], &['a', 'b', 'c']];
const MODES: &[&[LockMode]] = &[
    &[Exclusive],
    &[Exclusive, Shared, Shared],
    &[Permits(2), Permits(3), Permits(5)],
    &[Permits(1), Permits(2), Permits(3), Permits(4), Permits(9)],
    &[Exclusive, Shared, Permits(2), Permits(3)],
];
const KINDS: &[&[Kind]] = &[
    &[Kind::Asks],
    &[Kind::Once],
    &[Kind::Asks, Kind::Once],
    &[Kind::Asks, Kind::Grantee],
    &[Kind::Grantee, Kind::Grantee, Kind::Once],
];

pub(super) async fn generate(memory: &Fixture, seed: u64) -> Sequence {
    let mut random = Rng::with_seed(seed);
    let mut generator = Generator {
        keys: pick(&mut random, KEYS),
        modes: pick(&mut random, MODES),
        kinds: pick(&mut random, KINDS),
        random,
        run: Run::new(memory, seed),
        sequence: Vec::new(),
        calls: Vec::new(),
        holders: BTreeSet::new(),
        waiters: BTreeSet::new(),
        polled: BTreeSet::new(),
    };
    for _ in 0..ACTIONS {
        generator.act().await;
    }
    for &key in generator.keys {
        generator.take(Step::Inspect(key)).await;
    }
    generator.sequence
}

fn pick<T: Copy>(random: &mut Rng, options: &[T]) -> T {
    options[random.usize(..options.len())]
}

struct Generator<'a> {
    keys: &'static [char],
    modes: &'static [LockMode],
    kinds: &'static [Kind],
    random: Rng,
    run: Run<'a>,
    sequence: Sequence,
    calls: Vec<Call>,
    holders: BTreeSet<CallId>,
    waiters: BTreeSet<CallId>,
    /// The calls that have asked for a position. Only these repeat a request.
    polled: BTreeSet<CallId>,
}

impl Generator<'_> {
    async fn act(&mut self) {
        let holder = self.random.choice(&self.holders).copied();
        let waiter = self.random.choice(&self.waiters).copied();
        let has_room = self.holders.len() + self.waiters.len() < MAX_CALLS;
        match (self.random.u32(..20), holder, waiter) {
            (0..4, Some(holder), _) => self.release(holder).await,
            (4, Some(holder), _) if self.polled.contains(&holder) => self.poll(holder).await,
            (5..10, _, Some(waiter)) => self.poll(waiter).await,
            (10, _, Some(waiter)) => {
                self.waiters.remove(&waiter);
                self.take(Step::Release(waiter)).await;
            }
            (11..15, ..) if has_room => {
                let call = self.draw_call();
                let id = self.begin(call).await;
                self.poll(id).await;
            }
            (15.., ..) | (_, None, None) if has_room => {
                let call = self.draw_call();
                let id = self.begin(call).await;
                if matches!(self.take(Step::Try(id)).await, Answer::Granted { .. }) {
                    self.holders.insert(id);
                }
            }
            _ => {
                let key = pick(&mut self.random, self.keys);
                self.take(Step::Inspect(key)).await;
                return;
            }
        }
        self.poll_grantees().await;
    }

    fn draw_call(&mut self) -> Call {
        let mut keys = self.keys.to_vec();
        self.random.shuffle(&mut keys);
        keys.truncate(pick(&mut self.random, &[1, 1, 1, 2, 3]));
        let kind = match keys.len() {
            1 => pick(&mut self.random, self.kinds),
            _ => Kind::Asks,
        };
        let mode = match kind {
            Kind::Once => Exclusive,
            Kind::Asks | Kind::Grantee => pick(&mut self.random, self.modes),
        };
        Call {
            keys,
            mode,
            waited_hours: self.draw_wait(),
            kind,
        }
    }

    fn draw_wait(&mut self) -> u32 {
        pick(&mut self.random, &[0, 0, 0, 0, 1, 2])
    }

    async fn begin(&mut self, call: Call) -> CallId {
        self.take(Step::Begin(call.clone())).await;
        self.calls.push(call);
        self.calls.len() - 1
    }

    async fn poll(&mut self, id: CallId) {
        let keys = self.calls[id].keys.len();
        let waits_for = if keys == 1 {
            WaitsFor::All
        } else {
            let one = WaitsFor::Key(self.random.usize(..keys));
            pick(
                &mut self.random,
                &[WaitsFor::All, WaitsFor::All, one, one, WaitsFor::Nothing],
            )
        };
        self.polled.insert(id);
        self.waiters.remove(&id);
        match self.take(Step::Poll(id, waits_for)).await {
            Answer::Granted { .. } => {
                self.holders.insert(id);
            }
            Answer::Refused { .. } => {
                self.waiters.insert(id);
            }
            _ => {}
        }
    }

    /// A release on a server may have granted the lock to these waiters, but in memory they must
    /// ask. The backends agree again when all have asked, from the front of the queue.
    async fn poll_grantees(&mut self) {
        let mut grantees: Vec<CallId> = self.waiters.iter().copied().collect();
        grantees.retain(|id| self.calls[*id].kind == Kind::Grantee);
        grantees.sort_by_key(|id| (Reverse(self.calls[*id].waited_hours), *id));
        for id in grantees {
            self.poll(id).await;
        }
    }

    async fn release(&mut self, holder: CallId) {
        self.holders.remove(&holder);
        let call = self.calls[holder].clone();
        let is_plain = call.mode == Exclusive && call.keys.len() == 1;
        match self.random.u32(..6) {
            0..3 if call.kind == Kind::Once => {
                self.take(Step::ReleaseWithResult(holder)).await;
            }
            3 | 4 if is_plain => {
                let waited_hours = self.draw_wait();
                let successor = self.begin(Call { waited_hours, ..call }).await;
                self.take(Step::ReleaseTo { holder, successor }).await;
                // The position may expire at any time, so no other step may come before this poll.
                self.poll(successor).await;
            }
            5 => {
                // The release is sent twice.
                self.take(Step::Release(holder)).await;
                self.take(Step::Release(holder)).await;
            }
            _ => {
                self.take(Step::Release(holder)).await;
            }
        }
    }

    async fn take(&mut self, step: Step) -> Answer {
        let answer = self.run.take(&step).await;
        self.sequence.push((step, answer.clone()));
        answer
    }
}
