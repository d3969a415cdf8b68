//! The destinations of `forebay certify`, which time what arrives without asking the host.
//!
//! One local server plays all destinations. *Steady* messages and the steps of flows arrive at a fixed rate, and the
//! load generator announces when each is due. *Backlogged* ordering keys always have another message waiting, so the
//! time between two of their requests is the scheduler's delay. *Hanging* requests only tie up the host's capacity.
//!
//! The *saturated* destination allows one message in flight and always has a backlog, which must not delay the others.
//! Its waits are not measured.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_authoring::demo::apis;
use forebay_platform::env;
use http::{HeaderMap, Uri};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The destinations of messages. Each is served under its name, as are those of the flows.
pub(super) const STEADY: &str = "steady";
pub(super) const BACKLOGGED: &str = "backlogged";
pub(super) const HANGING: &str = "hanging";
pub(super) const SATURATED: &str = "saturated";

/// The header with the number of a steady message, or of an ordering key.
pub(super) const NUMBER_HEADER: &str = "x-number";

/// Answers steady messages and steps at once, backlogs after the envelope's latency, and `hanging` never.
pub(super) struct Receiver {
    latency: Duration,
    pub(super) state: Mutex<State>,
    pub(super) hangs_ended: CancellationToken,
}

/// What the receiver has seen.
#[derive(Clone, Copy, Default)]
pub(super) struct Arrivals {
    /// Number of messages and steps, apart from those that hang.
    pub(super) messages: u64,
    pub(super) steps: u64,
    /// The total size of their bodies.
    pub(super) bytes: u64,
    /// The most backlogged keys that had a request at the same time.
    pub(super) keys_in_flight_max: u64,
    /// The longest time from a steady message being due until it arrived.
    pub(super) lateness_max: Duration,
    /// The longest time from the response for a backlogged key until its next message arrived.
    pub(super) gap_max: Duration,
    /// The longest time from a run's webhook being due, or from the response to its step, until its next step arrived.
    pub(super) step_wait_max: Duration,
}

/// What has arrived, and what is expected.
#[derive(Default)]
pub(super) struct State {
    pub(super) arrivals: Arrivals,
    /// Number of requests that hang.
    pub(super) hanging: u32,
    last_number: u32,
    /// When each steady message that is still expected is due.
    due_at: BTreeMap<u32, Instant>,
    /// When the next step of each unfinished run is due.
    step_due_at: BTreeMap<u32, Instant>,
    /// When each backlogged key could be served next.
    ready_at: BTreeMap<u32, Instant>,
    keys_in_flight: BTreeSet<u32>,
    /// The keys whose backlog has to be topped up, by destination.
    pub(super) taken: BTreeMap<String, Vec<u32>>,
}

impl Receiver {
    pub(super) fn new(latency: Duration) -> Self {
        Self { latency, state: Mutex::default(), hangs_ended: CancellationToken::new() }
    }

    /// Handles a request, and returns the body of its response.
    pub(super) async fn receive(self: Arc<Self>, uri: Uri, headers: HeaderMap, body: Bytes) -> String {
        let destination = uri.path().split('/').nth(1).unwrap_or_default();
        if destination == HANGING {
            self.state.lock().hanging += 1;
            self.hangs_ended.cancelled().await;
            return String::new();
        }
        self.state.lock().count(&body);
        if apis::NAMES.contains(&destination) {
            let order = order_of(&body).unwrap_or_default();
            self.state.lock().record_step(uri.path(), order);
            // The flow sends this on in its last step, which then names the order too.
            return json!({ "id": order }).to_string();
        }
        let number = headers.get(NUMBER_HEADER).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or_default();
        if destination == STEADY {
            self.state.lock().record_steady(number);
            return String::new();
        }
        self.state.lock().taken.entry(destination.to_owned()).or_default().push(number);
        if destination == BACKLOGGED {
            self.state.lock().begin_key(number);
        }
        env::sleep(self.latency).await;
        if destination == BACKLOGGED {
            self.state.lock().end_key(number);
        }
        String::new()
    }
}

/// Returns the number of the order that a step is about.
fn order_of(body: &[u8]) -> Option<u32> {
    serde_json::from_slice::<Value>(body).ok()?["id"].as_u64()?.try_into().ok()
}

impl State {
    fn count(&mut self, body: &[u8]) {
        self.arrivals.messages += 1;
        self.arrivals.bytes += body.len() as u64;
    }

    fn record_steady(&mut self, number: u32) {
        if let Some(due_at) = self.due_at.remove(&number) {
            self.arrivals.lateness_max = self.arrivals.lateness_max.max(env::instant() - due_at);
        }
    }

    fn record_step(&mut self, path: &str, order: u32) {
        self.arrivals.steps += 1;
        let Some(due_at) = self.step_due_at.remove(&order) else { return };
        let now = env::instant();
        self.arrivals.step_wait_max = self.arrivals.step_wait_max.max(now - due_at);
        // The receipt is the flow's last step. After any other, the next one is due at once.
        if path != apis::RECEIPTS {
            self.step_due_at.insert(order, now);
        }
    }

    fn begin_key(&mut self, key: u32) {
        if let Some(ready_at) = self.ready_at.remove(&key) {
            self.arrivals.gap_max = self.arrivals.gap_max.max(env::instant() - ready_at);
        }
        self.keys_in_flight.insert(key);
        self.arrivals.keys_in_flight_max = self.arrivals.keys_in_flight_max.max(self.keys_in_flight.len() as u64);
    }

    fn end_key(&mut self, key: u32) {
        self.keys_in_flight.remove(&key);
        self.ready_at.insert(key, env::instant());
    }

    /// Forgets what has arrived so far, and expects a message of each of the backlogged `keys` from now on.
    pub(super) fn start(&mut self, keys: u32) {
        self.arrivals = Arrivals::default();
        let now = env::instant();
        self.ready_at = (0..keys).filter(|key| !self.keys_in_flight.contains(key)).map(|key| (key, now)).collect();
    }

    /// Returns the numbers of `count` new steady messages.
    pub(super) fn expect_messages(&mut self, count: u32, due_at: Instant) -> Vec<u32> {
        let numbers = Vec::from_iter(self.last_number..self.last_number + count);
        self.last_number += count;
        self.due_at.extend(numbers.iter().map(|number| (*number, due_at)));
        numbers
    }

    /// Returns the number of a new order, whose run is to begin at `due_at`.
    pub(super) fn expect_run(&mut self, due_at: Instant) -> u32 {
        let order = self.last_number;
        self.last_number += 1;
        self.step_due_at.insert(order, due_at);
        order
    }

    /// Returns `true` if no steady message and no step is expected.
    pub(super) fn is_complete(&self) -> bool {
        self.due_at.is_empty() && self.step_due_at.is_empty()
    }

    /// Sums up the test. What is still awaited counts with its wait so far.
    pub(super) fn conclude(&self) -> Arrivals {
        Arrivals {
            lateness_max: self.arrivals.lateness_max.max(longest_wait(&self.due_at)),
            gap_max: self.arrivals.gap_max.max(longest_wait(&self.ready_at)),
            step_wait_max: self.arrivals.step_wait_max.max(longest_wait(&self.step_due_at)),
            ..self.arrivals
        }
    }
}

fn longest_wait(awaited_since: &BTreeMap<u32, Instant>) -> Duration {
    awaited_since.values().min().map_or(Duration::ZERO, |since| env::instant() - *since)
}
