//! The script of `forebay demo`. It sends webhooks to a real host, kills that host twice, and shows that no order is
//! lost or charged twice. Each claim is checked before it is printed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_api::{EventDetail, Execution, RunStatus, StepState};
use forebay_core::model::ids::EventId;
use forebay_core::model::step::StepKind;
use forebay_platform::env;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use http::StatusCode;
use serde_json::Value;

use super::host::Host;
use super::webhooks::Sender;
use crate::output::{Table, plural, print};
use forebay_authoring::demo::SOURCE;
use forebay_authoring::demo::apis::{Apis, CHARGES, Call, RECEIPTS, SHIPMENTS};

/// The order whose run is followed step by step.
const ORDER: u64 = 1_000;
/// The orders of the last part. The host is killed once it has acknowledged half of them.
pub(super) const LOAD_ORDERS: Range<u64> = 1_001..1_301;
const CONNECTIONS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const INTRODUCTION: &str = "\
Forebay receives webhooks and runs your code on them. This demo starts a real
host, plays a shop and three APIs around it, and checks everything it claims.
";

/// The host and its surroundings.
pub(super) struct Tour {
    pub(super) host: Host,
    apis: Apis,
    sender: Sender,
}

impl Tour {
    pub(super) async fn prepare() -> anyhow::Result<Self> {
        let apis = Apis::start().await.context("failed to listen on 127.0.0.1")?;
        let host = Host::create(apis.address())?;
        let sender = Sender::new(host.secrets_dir())?;
        Ok(Self { host, apis, sender })
    }

    pub(super) async fn run(&mut self) -> anyhow::Result<()> {
        print(INTRODUCTION)?;
        print("\n1. A connector is an ordinary function, in TypeScript or, like this one, Rust\n\n")?;
        say(&connector_code())?;
        say("\nThe host runs it in a sandbox, and records each await in a journal.")?;
        say(&format!("   started as process {}", self.host.start().await?))?;

        print("\n2. Webhooks are verified, stored and deduplicated\n\n")?;
        let event = self.send_webhooks().await?;

        print("\n3. The function survives kill -9\n\n")?;
        self.kill_waiting_run(event).await?;

        print("\n4. So do hundreds at once\n\n")?;
        self.kill_under_load().await
    }

    /// Sends an order, its duplicate and a forgery. Returns the order's event.
    async fn send_webhooks(&self) -> anyhow::Result<EventId> {
        let intake = self.host.addresses()?.intake;
        let order = self.sender.order(ORDER)?;
        let first = self.sender.deliver(intake, &order).await?;
        ensure!(!first.duplicate, "the first webhook was taken for a duplicate");
        say(&format!("Order {ORDER}, with Shopify's signature   202  stored"))?;

        let second = self.sender.deliver(intake, &order).await?;
        ensure!(second.duplicate && second.events == first.events, "the duplicate was not recognized");
        say("The same webhook again                 202  recognized as a duplicate")?;

        let mut forgery = self.sender.order(ORDER - 1)?;
        forgery.body = String::from_utf8_lossy(&forgery.body).replace("49.00", "0.01").into();
        let status = self.sender.send(intake, &forgery).await?.status();
        ensure!(status == StatusCode::UNAUTHORIZED, "the forgery got {status}");
        let events: Value = self.host.get("/api/v1/events").await?;
        ensure!(events["items"].as_array().map(Vec::len) == Some(1), "expected one event, but found {events}");
        say("An order with a forged price           401  rejected")?;
        Ok(first.events[0])
    }

    /// Kills the host while the order's run waits for its signal, and checks that the run continues from there.
    async fn kill_waiting_run(&mut self, event: EventId) -> anyhow::Result<()> {
        let before = self.wait_for_run(event, awaits_signal).await?;
        let [charge, _] = self.expect_calls([CHARGES, SHIPMENTS])?;
        say(&format!("The function has made the charge {}, and waits for the parcel.", charge.response["id"]))?;
        self.kill().await?;
        self.restart().await?;

        self.sender.deliver(self.host.addresses()?.intake, &self.sender.parcel(ORDER)?).await?;
        let after = self.wait_for_run(event, |run| run.status == RunStatus::Succeeded).await?;
        let [receipt] = self.expect_calls([RECEIPTS])?;
        ensure!(receipt.request == charge.response, "the receipt is for {}", receipt.request);
        say("The carrier's webhook arrives, and the function continues. Its journal:\n")?;
        say(&format_journal(&before, &after))?;
        say(&format!("\nNo API was called twice, and the receipt is for {}.", receipt.request["id"]))
    }

    /// Kills the host while it receives orders and runs their flows, and accounts for every order.
    async fn kill_under_load(&mut self) -> anyhow::Result<()> {
        let total = LOAD_ORDERS.count();
        say(&format!("The shop sends {total} orders over {CONNECTIONS} connections."))?;
        let mut events = BTreeMap::new();
        let mut receipts = send_orders(&self.sender, &self.host, LOAD_ORDERS)?;
        while events.len() < total / 2 {
            events.extend(receipts.try_next().await?);
        }
        // The requests in flight stay open until the host is dead.
        let process = self.host.kill().await?.context("the host had already exited")?;
        drop(receipts);
        let mut calls = self.apis.take_calls();
        let charged = calls.iter().filter(|call| call.path == CHARGES).count();
        say(&format!("After {} acknowledgements and {}:", events.len(), plural(charged, "charge")))?;
        say(&format!("   kill -9 {process}"))?;
        self.restart().await?;

        // An acknowledged order is not sent again, so it would be missing below if the host had lost it.
        let unanswered = Vec::from_iter(LOAD_ORDERS.filter(|order| !events.contains_key(order)));
        say(&format!("The shop retries only the {} orders without an acknowledgement.", unanswered.len()))?;
        events.extend(send_orders(&self.sender, &self.host, unanswered)?.try_collect::<Vec<_>>().await?);
        for event in events.values() {
            self.wait_for_run(*event, awaits_signal).await?;
        }
        calls.extend(self.apis.take_calls());
        let repeats = count_repeats(&calls, LOAD_ORDERS)?;
        say(&format!("\nNothing was lost: all {total} orders are charged and wait for their parcels."))?;
        match repeats {
            0 => say("No request was repeated."),
            _ => say(&format!(
                "The kill cut off {}, which the host sent again with the same\n\
                 idempotency key, so the APIs can tell a repeat from a new order.",
                plural(repeats, "request")
            )),
        }
    }

    async fn kill(&mut self) -> anyhow::Result<()> {
        let process = self.host.kill().await?.context("the host had already exited")?;
        say(&format!("   kill -9 {process}"))
    }

    async fn restart(&mut self) -> anyhow::Result<()> {
        let process = self.host.start().await?;
        say(&format!("   restarted as process {process}"))
    }

    /// Waits until the event's only run meets `condition`.
    async fn wait_for_run(&self, event: EventId, condition: fn(&Execution) -> bool) -> anyhow::Result<Execution> {
        loop {
            let EventDetail { mut runs, .. } = self.host.get(&format!("/api/v1/events/{event}")).await?;
            ensure!(runs.len() == 1, "an event does not have exactly one run");
            let run = runs.remove(0);
            if condition(&run) {
                return Ok(run);
            }
            ensure!(!run.status.is_terminal(), "a run ended too early:\n{}", crate::run::format_execution(&run));
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the new requests to the APIs, which must have exactly these paths.
    fn expect_calls<const COUNT: usize>(&self, paths: [&str; COUNT]) -> anyhow::Result<[Call; COUNT]> {
        let calls = self.apis.take_calls();
        let expected = <[Call; COUNT]>::try_from(calls.clone()).ok();
        let expected = expected.filter(|calls| calls.iter().map(|call| call.path.as_str()).eq(paths));
        expected.with_context(|| format!("expected requests to {paths:?}, but got {calls:?}"))
    }
}

/// Sends orders concurrently, and yields each with its event once it is acknowledged.
fn send_orders<'s, Orders: IntoIterator<Item = u64> + 's>(
    sender: &'s Sender,
    host: &Host,
    orders: Orders,
) -> anyhow::Result<impl Stream<Item = anyhow::Result<(u64, EventId)>> + Unpin + use<'s, Orders>> {
    let intake = host.addresses()?.intake;
    let send = move |order| async move { Ok((order, sender.deliver(intake, &sender.order(order)?).await?.events[0])) };
    Ok(stream::iter(orders).map(send).buffer_unordered(CONNECTIONS))
}

/// Returns `true` if the run waits for a signal. The demo's flow charges and ships an order, and then waits like this
/// for the carrier's webhook.
fn awaits_signal(run: &Execution) -> bool {
    run.waiting_for.iter().any(|wait| wait.kind == StepKind::Wait)
}

/// Checks that each order was charged and shipped under one idempotency key each. Returns the number of repeats.
fn count_repeats(calls: &[Call], orders: Range<u64>) -> anyhow::Result<usize> {
    // A request that the kill has cut off is sent again with the same key, so the set merges the two. A repeat under
    // another key would be an extra entry, and would mean a second charge or shipment.
    let mut steps = BTreeSet::new();
    for call in calls {
        let key = call.idempotency_key.as_deref().context("a request has no idempotency key")?;
        steps.insert((call.request["id"].as_u64(), call.path.as_str(), key));
    }
    let expected = orders.flat_map(|order| [(Some(order), CHARGES), (Some(order), SHIPMENTS)]);
    ensure!(steps.iter().map(|(order, path, _)| (*order, *path)).eq(expected), "an order was lost or handled twice");
    let keys = BTreeSet::from_iter(steps.iter().map(|(.., key)| key));
    ensure!(keys.len() == steps.len(), "two steps have the same idempotency key");
    Ok(calls.len() - steps.len())
}

/// Formats the steps of a finished run, and says which of them were recorded `before` the host was killed.
fn format_journal(before: &Execution, after: &Execution) -> String {
    let mut table = Table::new(["STEP", "ACTION", "OUTCOME", "RECORDED"]);
    for step in &after.steps {
        let verb = step.method.as_deref().unwrap_or("wait for");
        let action = format!("{verb} {} {}", step.target, step.path.as_deref().unwrap_or_default());
        let outcome = match step.status {
            Some(status) if step.kind == StepKind::Request => format!("HTTP {status}"),
            _ => step.state.to_string(),
        };
        let is_old = before.steps.iter().any(|old| old.number == step.number && old.state == StepState::Completed);
        table.row([&step.number, &action, &outcome, &if is_old { "before the kill" } else { "after the restart" }]);
    }
    table.render().lines().map(|line| format!("   {line}\n")).collect()
}

/// Returns the body of the example's `run` function.
fn connector_code() -> String {
    let body = SOURCE.lines().skip_while(|line| !line.contains("async fn run")).skip(1);
    let body = body.take_while(|line| *line != "    }");
    body.map(|line| format!("{}\n", line.strip_prefix("        ").unwrap_or(line))).collect()
}

/// Prints indented lines.
fn say(text: &str) -> anyhow::Result<()> {
    let indent = |line: &str| if line.is_empty() { "\n".to_owned() } else { format!("   {line}\n") };
    Ok(print(&text.lines().map(indent).collect::<String>())?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lost_and_doubled_orders_are_noticed() {
        let call = |path: &str, key: &str| Call {
            path: path.to_owned(),
            idempotency_key: Some(key.to_owned()),
            request: json!({ "id": 1 }),
            response: Value::Null,
        };
        let repeats = |calls: &[Call]| count_repeats(calls, 1..2).ok();
        assert_eq!(repeats(&[call(CHARGES, "a"), call(SHIPMENTS, "b")]), Some(0));
        assert_eq!(repeats(&[call(CHARGES, "a"), call(CHARGES, "a"), call(SHIPMENTS, "b")]), Some(1));
        assert_eq!(repeats(&[call(CHARGES, "a")]), None);
        assert_eq!(repeats(&[call(CHARGES, "a"), call(CHARGES, "c"), call(SHIPMENTS, "b")]), None);
        assert_eq!(repeats(&[call(CHARGES, "a"), call(SHIPMENTS, "a")]), None);
    }
}
