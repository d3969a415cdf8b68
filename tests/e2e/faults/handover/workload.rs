//! The long calls that every handover test begins with, and the checks of what becomes of them. A *caller* is a tenant
//! that makes long calls.
//!
//! Each caller has these. A label that begins with `next` belongs to a call that has to wait for the others.
//!
//! | Destination | In flight | Waiting |
//! |---|---|---|
//! | `plain` | A message, and a direct step | |
//! | `single` | A step that has been queued | |
//! | `ordered`, `bytes` | A message | A message |
//! | `limited` | A message and a step | Two messages |
//! | `hold` | A message | |
//! | `end` | A message and a step | |
//! | `busy` | A message and a step, which will get `503` | |
//! | `abortable` | A step that its flow aborts on a signal | |

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use super::cluster::{BYSTANDERS, CALLERS, Call, Cluster, OLD, request, until};

/// Number of runs of which the old host must claim one.
const CLAIM_TRIES_MAX: usize = 20;

impl Cluster {
    pub(super) async fn start_long_calls(&mut self) -> anyhow::Result<()> {
        for tenant in CALLERS {
            for destination in ["plain", "ordered", "limited", "bytes", "hold", "end", "busy"] {
                self.add_in_flight(self.send_message(&format!("{tenant}/{destination}/message")).await?).await?;
            }
            for destination in ["limited", "end", "busy"] {
                self.add_in_flight(self.start_step(&format!("{tenant}/{destination}/step")).await?).await?;
            }
            self.start_direct_step(tenant).await?;
            self.start_queued_step(tenant).await?;
            self.start_abortable_step(tenant).await?;
            for waiting in ["ordered/next", "bytes/next", "limited/next1", "limited/next2"] {
                self.calls.push(self.send_message(&format!("{tenant}/{waiting}")).await?);
            }
        }
        Ok(())
    }

    async fn add_in_flight(&mut self, call: Call) -> anyhow::Result<()> {
        self.await_requests(&call.pattern(), 1).await?;
        self.calls.push(call);
        Ok(())
    }

    /// Starts runs until the old host has sent a step directly. Either host may claim a run.
    async fn start_direct_step(&mut self, tenant: &str) -> anyhow::Result<()> {
        let admin = self.admin(OLD);
        let direct_steps = async || anyhow::Ok(admin.metric("forebay_direct_steps_total").await?.unwrap_or(0.0));
        let before = direct_steps().await?;
        for index in 0..CLAIM_TRIES_MAX {
            self.add_in_flight(self.start_step(&format!("{tenant}/plain/direct{index}")).await?).await?;
            if direct_steps().await? > before {
                return Ok(());
            }
        }
        bail!("the old host has sent none of {CLAIM_TRIES_MAX} steps directly")
    }

    async fn start_queued_step(&mut self, tenant: &str) -> anyhow::Result<()> {
        let blocker = self.send_message(&format!("{tenant}/single/blocker")).await?;
        self.await_requests(&blocker.pattern(), 1).await?;
        let step = self.start_step(&format!("{tenant}/single/queued")).await?;
        self.api.answer(&blocker.pattern());
        self.add_in_flight(step).await
    }

    async fn start_abortable_step(&mut self, tenant: &str) -> anyhow::Result<()> {
        let name = format!("{tenant}/abortable/step");
        // The loser of a race is aborted only if it is within a timeout.
        let abortable = json!({"timeout": {"ms": 3_600_000, "ops": [request(&name)]}});
        let ops = json!([{"race": [abortable, {"wait": {"name": "abort", "key": "k"}}]}]);
        self.add_in_flight(self.start_run(&name, ops).await?).await
    }

    /// Checks that each shard serves another tenant's messages, steps and sleeps. `label` must be new.
    ///
    /// By then, its owner has also had the chance to send whatever it wrongly considers ready.
    pub(super) async fn check_bystanders_go_on(&self, label: &str) -> anyhow::Result<()> {
        for tenant in BYSTANDERS {
            let message = self.send_message(&format!("{tenant}/quick/{label}-message")).await?;
            let name = format!("{tenant}/quick/{label}-step");
            let run = self.start_run(&name, json!([request(&name), {"sleep": 1}])).await?;
            self.check_outcome(&message).await?;
            self.check_outcome(&run).await?;
        }
        self.check_sent_by_owners(&format!("/quick/{label}-message")).await
    }

    /// Checks that bystanders go on, while the long calls stay in flight and keep their lanes full.
    pub(super) async fn check_handover(&mut self, label: &str) -> anyhow::Result<()> {
        // A direct step does not pass through the lane's queue, and must see that it is full too.
        for tenant in CALLERS {
            self.calls.push(self.start_step(&format!("{tenant}/single/next-{label}")).await?);
        }
        self.check_bystanders_go_on(label).await?;
        self.check_limits()?;
        for call in self.calls.iter().filter(|call| !call.name.contains("/next")) {
            self.check_in_flight(call, 1).await.with_context(|| format!("in the stage `{label}`"))?;
        }
        Ok(())
    }

    /// Checks that a call's request with this number is its last, is still awaited, and is its open attempt in SQL.
    async fn check_in_flight(&self, call: &Call, number: usize) -> anyhow::Result<()> {
        let name = &call.name;
        let requests = self.api.requests(&call.pattern());
        ensure!(requests.len() == number, "{name} should have been sent {number} times: {requests:?}");
        ensure!(!self.api.held(&format!("{name}#{number}")).is_empty(), "the sender of {name} has dropped it");
        // A read can fail on a connection from before a fault.
        let shown = until(name, async || self.show(call).await, Value::is_object).await?;
        let is_open = if call.is_step() {
            shown["steps"][0]["state"] == "pending"
        } else {
            shown["state"] == "publishing" && shown["attempt"] == number
        };
        ensure!(is_open, "attempt {number} of {name} is in flight, but is not the open one: {shown}");
        Ok(())
    }

    /// Waits for one matching request from each shard, and checks that they come from the hosts that own shards.
    async fn check_sent_by_owners(&self, pattern: &str) -> anyhow::Result<()> {
        let requests = self.await_requests(pattern, 2).await?;
        let senders = BTreeSet::from_iter(requests.iter().filter_map(|request| request.split(':').next()));
        let owners = BTreeSet::from_iter(self.serving.iter().copied());
        ensure!(senders == owners, "only a shard's owner may admit, and the owners are {owners:?}: {requests:?}");
        Ok(())
    }

    fn check_limits(&self) -> anyhow::Result<()> {
        let exceeded = self.api.exceeded_limits();
        ensure!(exceeded.is_empty(), "lanes have exceeded their limits: {exceeded:#?}");
        Ok(())
    }

    /// Ends some of the long calls, in ways that need both their sender and their shard's owner.
    pub(super) async fn check_senders_and_owners_cooperate(&mut self) -> anyhow::Result<()> {
        for tenant in CALLERS {
            let signal = json!({"pack": "scripted", "name": "abort", "key": "k", "idempotency_key": "abort"});
            self.post("signals", tenant, signal).await?;
        }
        until("the senders drop the aborted requests", async || Ok(self.api.held("/abortable/")), Vec::is_empty)
            .await?;
        for call in self.take_calls("/abortable/") {
            let run = self.await_end(&call).await?;
            ensure!(run["status"] == "succeeded", "{} should go on after the abort: {run}", call.name);
        }

        self.api.answer("/busy/");
        self.check_sent_by_owners("/busy/message#2").await.context("the owner retries a refused message")?;
        self.check_sent_by_owners("/busy/step#2").await.context("the owner retries a refused step")?;
        self.finish_calls("/busy/").await?;

        self.api.answer("/limited/step");
        self.check_sent_by_owners("/limited/next").await.context("the owner uses the room that an outcome frees")?;
        self.check_bystanders_go_on("refilled").await?;
        self.finish_calls("/limited/").await?;

        let repeated = self.api.requests("/abortable/step#2");
        ensure!(repeated.is_empty(), "aborted requests were sent again: {repeated:?}");
        Ok(())
    }

    /// Declares that the old host will record nothing for the requests that it has sent.
    pub(super) fn expect_interruption(&mut self) {
        self.api.write_off(&format!("{OLD}:"));
        for call in &mut self.calls {
            call.is_interrupted = !self.api.requests(&format!("{OLD}:{}", call.pattern())).is_empty();
        }
    }

    /// Checks that each interrupted call follows its destination's policy. Most repetitions stay in flight.
    pub(super) async fn check_recovered(&self) -> anyhow::Result<()> {
        // Untried calls may go first, and retries do not get all of a lane's limit.
        for pattern in ["/next", "/limited/message#2", "/limited/step#2"] {
            self.api.answer(pattern);
        }
        for call in self.calls.iter().filter(|call| call.is_interrupted) {
            if matches!(call.destination(), "hold" | "end" | "limited") {
                self.check_outcome(call).await?;
            } else {
                self.await_requests(&call.pattern(), 2).await?;
                self.check_in_flight(call, 2).await?;
            }
        }
        let overtaking = self.api.requests("/ordered/next");
        ensure!(overtaking.is_empty(), "messages have overtaken the heads of their lanes: {overtaking:?}");
        self.check_limits()
    }

    /// Answers all calls, and checks how they end.
    pub(super) async fn finish(&mut self) -> anyhow::Result<()> {
        self.finish_calls("").await
    }

    /// Answers the calls whose names contain `pattern`, and checks how they end.
    pub(super) async fn finish_calls(&mut self, pattern: &str) -> anyhow::Result<()> {
        self.api.answer(pattern);
        for call in self.take_calls(pattern) {
            self.check_outcome(&call).await?;
        }
        self.check_limits()
    }

    fn take_calls(&mut self, pattern: &str) -> Vec<Call> {
        self.calls.extract_if(.., |call| call.name.contains(pattern)).collect()
    }

    async fn await_end(&self, call: &Call) -> anyhow::Result<Value> {
        let may_be_held = call.destination() == "hold";
        let has_ended =
            |shown: &Value| shown["finished_at"].is_string() || (may_be_held && shown["state"] == "uncertain");
        until(&format!("{} ends", call.name), async || self.show(call).await, has_ended).await
    }

    /// Checks that a call is repeated only for a reason, and ends with the response to its last request.
    async fn check_outcome(&self, call: &Call) -> anyhow::Result<()> {
        let name = &call.name;
        let shown = self.await_end(call).await?;
        let (count, state) = match (call.destination(), call.is_interrupted) {
            ("hold", true) => (1, "uncertain"),
            ("end", true) => (1, "failed"),
            ("busy", _) | (_, true) => (2, "published"),
            (_, false) => (1, "published"),
        };
        let requests = self.api.requests(&call.pattern());
        ensure!(requests.len() == count, "{name} should have been sent {count} times: {requests:?}: {shown}");
        if call.is_step() {
            let result =
                if state == "failed" { "error uncertain".to_owned() } else { format!("200 {}", requests[count - 1]) };
            let has_result = shown["note"].as_str().is_some_and(|note| note.contains(&result));
            ensure!(has_result && shown["failures"] == 0, "{name} should get `{result}` without a failure: {shown}");
        } else {
            let uncertain = u64::from(call.is_interrupted);
            let is_expected = shown["state"] == state && shown["uncertain_attempts"] == uncertain;
            ensure!(is_expected, "{name} should be {state} after {uncertain} uncertain attempts: {shown}");
        }
        Ok(())
    }
}
