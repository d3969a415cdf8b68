//! Diagnoses why a message has not been sent, and suggests an action. `GET /api/v1/messages/{id}?why=true` calls
//! [`diagnose`].
//!
//! A pending message waits in a lane. The causes are checked from the outside in, and the first that applies is
//! reported: the due time, an operator's hold, the tenant's state and quota, the gates, and finally the lane itself.
//!
//! Only the shard's owner knows why a lane is blocked. If that is another host, the answer comes from the blocked lanes
//! that it reports with its heartbeat.

use std::time::Duration;

use forebay_api as api;
use forebay_core::lanes::BlockReason;
use forebay_core::model::destination_lane::Gate;
use forebay_core::model::ids::{MessageId, ShardId};
use forebay_core::model::message::{MessageEntry, MessageKind, MessageState, is_resolvable};
use forebay_core::model::tenant::TenantState;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_publisher::CAPABILITY_LOST;
use forebay_store::{BlockedLane, StoredMessage, UNSEQUENCED};

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::scope::Caller;

/// Every message waits briefly for its Publish Admission. Only a longer wait is reported as a lack of capacity.
const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(1);

/// The first applicable reason, with an explanation and advice. Advice that ends in a command has no trailing period,
/// so that it can be copied.
struct Diagnosis {
    reason: Option<BlockReason>,
    explanation: String,
    advice: Option<String>,
}

pub(super) async fn diagnose(
    deps: &AdminDeps,
    caller: &Caller,
    message: &StoredMessage,
) -> Result<api::MessageDiagnosis, ApiError> {
    let &StoredMessage { ref detail, ref entry, shard } = message;
    let id = entry.id;
    let mut diagnosis = match entry.state {
        MessageState::Scheduled | MessageState::RetryWait => diagnose_pending(deps, message).await?,
        _ => diagnose_state(detail),
    };
    // The state of the host is for those who may read all tenants.
    if !entry.state.is_terminal() && caller.tenant.is_none() {
        diagnosis.explanation.extend(host_faults(deps, message));
    }
    if entry.state.is_pending() && is_resolvable(entry.state, detail.uncertain_attempts) {
        diagnosis.explanation +=
            " The outcome of an earlier attempt is unknown, so it cannot be cancelled or rescheduled.";
        diagnosis.advice = Some(resolve_advice(id));
    }
    Ok(api::MessageDiagnosis {
        message: id,
        lane: entry.endpoint().to_string(),
        shard,
        state: entry.state,
        reason: diagnosis.reason,
        explanation: diagnosis.explanation,
        advice: diagnosis.advice,
    })
}

/// Returns a sentence, with a leading space, for each fault of the host that may delay an unfinished message.
fn host_faults(deps: &AdminDeps, message: &StoredMessage) -> Vec<String> {
    let &StoredMessage { ref detail, ref entry, shard } = message;
    let now = deps.env.now();
    let mut faults = Vec::new();
    let lead = detail.summary.created_at.since(now);
    if lead > CLOCK_TOLERANCE {
        let seconds = lead.as_secs();
        faults.push(format!(" The message is dated {seconds} s from now, so a clock was ahead or this one is behind."));
    }
    if let Ok(services) = deps.services()
        && entry.eligible_at <= now
    {
        let stall = services.timeline.stall(shard).and_then(|stall| stall.finding());
        faults.extend(stall.map(|stall| format!(" The watchdog reports that {}.", stall.detail)));
        let backpressure = services.timeline.backpressure().into_iter();
        faults.extend(backpressure.map(|finding| format!(" On this host, {}.", finding.detail)));
    }
    faults
}

/// Diagnoses a message that waits for its first attempt or for a retry.
async fn diagnose_pending(deps: &AdminDeps, message: &StoredMessage) -> Result<Diagnosis, ApiError> {
    let &StoredMessage { ref detail, ref entry, shard } = message;
    if entry.state == MessageState::Scheduled && entry.due_at > deps.env.now() {
        let explanation = format!("The message is not due until {}.", entry.due_at);
        // The sleeps and timeouts of a flow's steps are stored as messages too, but cannot be rescheduled.
        let advice = (detail.summary.kind != MessageKind::Timer)
            .then(|| format!("To send it now: forebay message reschedule {} --in 0s", entry.id));
        return Ok(Diagnosis { reason: None, explanation, advice });
    }
    if let Some(diagnosis) = diagnose_hold_or_tenant(deps, entry) {
        return Ok(diagnosis);
    }
    // This message is a request that a flow awaits. Its response would be stored, so it waits while its tenant is far
    // over its storage quota.
    if entry.step.is_some() && !deps.store.messages().postponed_by_quota(&[entry.id]).await?.is_empty() {
        return Ok(Diagnosis {
            reason: Some(BlockReason::LanePaused),
            explanation: "The tenant is far over its storage quota, which holds the step's run.".to_owned(),
            advice: Some(format!("Free space or raise the quota. See: forebay tenant show {}", entry.tenant)),
        });
    }
    if let Some(diagnosis) = diagnose_gates(deps, entry).await? {
        return Ok(diagnosis);
    }
    // This is a write to a SQL destination, which relies on a *receipt*: a row there by which a repeated attempt is
    // skipped. The destination has since been configured to keep none.
    if detail.error.as_deref() == Some(CAPABILITY_LOST) {
        return Ok(Diagnosis {
            reason: Some(BlockReason::Capability),
            explanation: "The write must apply exactly once, but the destination no longer keeps receipts.".to_owned(),
            advice: Some(format!("Run: forebay destination set {} receipt_days=30", entry.destination)),
        });
    }
    // The timeline, which keeps this host's pending messages, answers only for the shards that this host owns.
    let block_reason = match deps.services() {
        Ok(services) => services.timeline.block_reason(shard, entry.clone()).await,
        Err(_) => None,
    };
    if let Some(reason) = block_reason {
        let is_imminent = reason == BlockReason::Capacity
            && (entry.eligible_at..entry.eligible_at + ADMISSION_WAIT_MAX).contains(&deps.env.now());
        let mut diagnosis = if is_imminent {
            Diagnosis { reason: None, explanation: "The next attempt has just become due.".to_owned(), advice: None }
        } else {
            diagnose_blocked(reason, entry)
        };
        if let (None | Some(BlockReason::CircuitOpen | BlockReason::RetryBackoff), Some(error)) =
            (diagnosis.reason, &detail.error)
        {
            diagnosis.explanation = format!("{} Last error: {error}.", diagnosis.explanation);
        }
        return Ok(match local_problem(deps, reason, entry) {
            Some(local_problem) => Diagnosis {
                explanation: format!("This host cannot send the message: {local_problem}."),
                advice: Some("Fix the cause. The host retries automatically without using up an attempt.".to_owned()),
                ..diagnosis
            },
            None => diagnosis,
        });
    }
    diagnose_remote(deps, message).await
}

/// Diagnoses a message in a shard of another host, from what that host says in its heartbeat.
async fn diagnose_remote(deps: &AdminDeps, message: &StoredMessage) -> Result<Diagnosis, ApiError> {
    let &StoredMessage { ref entry, shard, .. } = message;
    let row = deps.store.shards().list().await?.into_iter().find(|row| row.shard == shard);
    let Some(owner) = row.and_then(|row| row.owner) else {
        return Ok(Diagnosis {
            reason: Some(BlockReason::Recovering),
            explanation: "The shard has no owner.".to_owned(),
            advice: Some("See forebay status shards".to_owned()),
        });
    };
    let lanes = deps.store.shards().blocked_lanes(owner).await?;
    let diagnosis = match reported_reason(&lanes, shard, entry, deps.env.now()) {
        Some(reason) => diagnose_blocked(reason, entry),
        None => Diagnosis {
            reason: None,
            explanation: "It has reported no reason for this lane to wait.".to_owned(),
            advice: Some("Repeat the request on that host by passing its admin address with --admin.".to_owned()),
        },
    };
    let explanation = format!("Shard {} is owned by another host, {owner}. {}", shard.0, diagnosis.explanation);
    Ok(Diagnosis { explanation, ..diagnosis })
}

/// Returns why a message waits, given the `lanes` that the owner of its shard has reported.
pub(super) fn reported_reason(
    lanes: &[BlockedLane],
    shard: ShardId,
    entry: &MessageEntry,
    now: Timestamp,
) -> Option<BlockReason> {
    let mut reasons = Vec::from_iter((entry.eligible_at > now).then_some(BlockReason::RetryBackoff));
    for lane in lanes {
        // A host that lacks a destination lacks it for every tenant and shard, and its report may not name them all.
        let applies =
            lane.reason == BlockReason::Capability || (lane.shard == shard && lane.endpoint() == entry.endpoint());
        if applies && lane.destination == entry.destination {
            reasons.push(lane.reason);
        }
    }
    // The variants of `BlockReason` are ordered by precedence.
    reasons.into_iter().min()
}

pub(super) fn gate_applies(gate: &api::GateStatus, entry: &MessageEntry) -> bool {
    gate.destination == entry.destination && gate.tenant.as_ref().is_none_or(|tenant| *tenant == entry.tenant)
}

/// Diagnoses an operator's hold on all work, a tenant that is not active, or a timer of a pack that the tenant has
/// lost.
///
/// A *hold* stops all work, or the work that a [`Rewind`](forebay_api::Rewind) has brought back.
fn diagnose_hold_or_tenant(deps: &AdminDeps, entry: &MessageEntry) -> Option<Diagnosis> {
    if entry.eligible_at == forebay_store::AFTER_RELEASE {
        let explanation = "The database has lost commits, which may have sent or cancelled this message.".to_owned();
        let advice = Some("Cancel it, or send all such messages: forebay rewind --release".to_owned());
        return Some(Diagnosis { reason: Some(BlockReason::LanePaused), explanation, advice });
    }
    if deps.store.tenants().directory().is_on_hold() {
        let explanation = "Delivery is held on all hosts.".to_owned();
        let advice = Some("To resume it: forebay rewind --release".to_owned());
        return Some(Diagnosis { reason: Some(BlockReason::LanePaused), explanation, advice });
    }
    let tenant = &entry.tenant;
    let services = deps.services().ok()?;
    if let Some(state) = services.resources().tenants().get(tenant).map(|tenant| tenant.state)
        && state != TenantState::Active
    {
        let (explanation, advice) = if state == TenantState::Deleting {
            ("The tenant is being deleted, so the message will be erased.".to_owned(), None)
        } else {
            (
                format!("The tenant is {state}."),
                Some(format!("To resume it: forebay tenant set {tenant} --state active")),
            )
        };
        return Some(Diagnosis { reason: Some(BlockReason::LanePaused), explanation, advice });
    }
    let target = if entry.step.is_some() { "its run" } else { "the timer" };
    services.resources().tenants().postpones_timers(tenant, &entry.destination).then(|| Diagnosis {
        reason: Some(BlockReason::LanePaused),
        explanation: "The tenant no longer uses the pack that set this timer.".to_owned(),
        advice: Some(format!("Cancel {target}, or list the pack again in: forebay tenant set {tenant} --packs")),
    })
}

/// Diagnoses a gate that is not open. One for the whole destination comes first, since opening the lane would not help.
async fn diagnose_gates(deps: &AdminDeps, entry: &MessageEntry) -> Result<Option<Diagnosis>, ApiError> {
    let mut gates = deps.store.destinations().gates().await?;
    gates.retain(|gate| gate_applies(gate, entry));
    let diagnosis = match gates.iter().map(|gate| gate.gate).max().unwrap_or(Gate::Open) {
        Gate::Closed => diagnose_blocked(BlockReason::LaneClosed, entry),
        Gate::Paused => diagnose_blocked(BlockReason::LanePaused, entry),
        Gate::Open => return Ok(None),
    };
    Ok(Some(match gates.iter().find(|gate| gate.tenant.is_none()) {
        Some(api::GateStatus { destination, gate, .. }) => Diagnosis {
            explanation: format!("The destination is {gate} for all tenants."),
            advice: Some(format!("To open it, with a token for all tenants: forebay lane set {destination} open")),
            ..diagnosis
        },
        None => diagnosis,
    }))
}

/// Returns a local problem, such as a missing secret, that prevents sending. Failures that it causes must not be
/// attributed to the destination.
fn local_problem(deps: &AdminDeps, reason: BlockReason, entry: &MessageEntry) -> Option<String> {
    if !matches!(
        reason,
        BlockReason::CircuitOpen
            | BlockReason::RetryBackoff
            | BlockReason::Throttled
            | BlockReason::LaneFull
            | BlockReason::Capacity
            | BlockReason::Fairness
    ) {
        return None;
    }
    deps.services().ok()?.publisher.config_error(&entry.endpoint())
}

/// Returns advice for resolving an attempt with an unknown outcome.
fn resolve_advice(id: MessageId) -> String {
    format!("Check with the receiver, then run: forebay message resolve {id} --as retry|published|failed")
}

/// Explains a state that needs no further inquiry, because the message is not waiting in its lane.
fn diagnose_state(detail: &api::MessageDetail) -> Diagnosis {
    let id = detail.summary.id;
    let last_error = detail.error.as_deref().unwrap_or("no error was recorded");
    let (explanation, advice) = match detail.summary.state {
        MessageState::Publishing => ("A delivery attempt is in progress.".to_owned(), None),
        MessageState::Uncertain => (
            format!(
                "The outcome of the last attempt is unknown ({last_error}), and the destination's `uncertain` policy is `hold`."
            ),
            Some(resolve_advice(id)),
        ),
        MessageState::Published => ("The message was published.".to_owned(), None),
        // A message that was handed off is either a flow's request that has failed, or an action that has started its
        // run.
        MessageState::HandedOff if detail.summary.step.is_some() => (
            format!("The step failed, and its flow received the error: {last_error}."),
            detail.summary.run_id.map(|id| format!("See forebay run show {id}")),
        ),
        MessageState::HandedOff => {
            let advice =
                detail.action.as_ref().and_then(|action| action.run).map(|id| format!("See forebay run show {id}"));
            ("The message is an action and was handed off to its pack.".to_owned(), advice)
        }
        MessageState::Cancelled => ("The message was cancelled.".to_owned(), None),
        MessageState::Expired => ("The message expired before it could be published.".to_owned(), None),
        MessageState::Dead => (
            format!("Delivery failed permanently: {last_error}."),
            Some(format!("To resend it with the same idempotency key: forebay message redrive {id}")),
        ),
        MessageState::Scheduled | MessageState::RetryWait => ("The message is pending.".to_owned(), None),
    };
    Diagnosis { reason: None, explanation, advice }
}

/// Puts the reason why the message's lane is blocked into words.
fn diagnose_blocked(reason: BlockReason, entry: &MessageEntry) -> Diagnosis {
    let tenant = &entry.tenant;
    let destination = &entry.destination;
    let lane = format!("{tenant}/{destination}");
    let show_lane = format!("See forebay lane show {}", entry.endpoint());
    let (explanation, advice) = match reason {
        BlockReason::LaneClosed => {
            ("The lane is closed.".to_owned(), format!("To open it: forebay lane set {lane} open"))
        }
        BlockReason::LanePaused => {
            ("The lane is paused.".to_owned(), format!("To resume it: forebay lane set {lane} open"))
        }
        BlockReason::OrderingHead => (
            "The lane is ordered, and an earlier message has not finished.".to_owned(),
            format!(
                "Look for an earlier message that is retrying, uncertain or held after a rewind: forebay message show \
                 --tenant {tenant} --destination {destination}"
            ),
        ),
        BlockReason::ClockUntrusted => (
            "The clock is not trusted, so the message may not be due yet, or may have expired.".to_owned(),
            "Check time synchronization on this machine and on the database server, and see forebay clock".to_owned(),
        ),
        // The owner of a shard reads its messages in the order of their sequence numbers, as its *feed*. A message
        // without a number is still in the *outbox*, where the owner cannot schedule it.
        BlockReason::Recovering if entry.seq == UNSEQUENCED => (
            "The message is in the outbox, and the shard's owner has not moved it to the feed yet.".to_owned(),
            "If this lasts, look for `failed to read shard feed` in this host's log.".to_owned(),
        ),
        BlockReason::Recovering => (
            "The shard's owner is still catching up, or is renewing or handing over its lease.".to_owned(),
            "See forebay status shards".to_owned(),
        ),
        BlockReason::Capability => (
            format!(
                "The shard's host has no usable destination `{destination}`: it was never set, was removed, or is \
                 misconfigured."
            ),
            format!(
                "See forebay destination show {destination}. To set it for every host: forebay destination set \
                 {destination} url=https://…"
            ),
        ),
        BlockReason::CircuitOpen => (
            "The circuit is open because the destination failed repeatedly.".to_owned(),
            format!("The host probes the destination and resumes delivery when it recovers. {show_lane}"),
        ),
        BlockReason::RetryBackoff => (
            format!("The last attempt failed. The next attempt is at {}.", entry.eligible_at),
            format!("To retry now: forebay message reschedule {} --in 0s", entry.id),
        ),
        BlockReason::Throttled => {
            ("The destination is throttling requests, its rate limit has been reached, or its transfers fill the object \
             store.".to_owned(), show_lane)
        }
        BlockReason::LaneFull => (
            "The lane has reached its in-flight limit.".to_owned(),
            format!(
                "`forebay lane show` says why the limit has its value. Check whether the destination is slow, or set \
                 destinations.{destination}.in_flight_messages and in_flight_mib."
            ),
        ),
        BlockReason::Capacity => (
            "The shard or the host has reached its in-flight limit, a SQL destination has no connection for the tenant, \
             the store is not accepting Publish Admissions, or the host is low on a resource."
                .to_owned(),
            "See forebay status shards and /readyz, or raise publish.in_flight_max or the connections.".to_owned(),
        ),
        BlockReason::Fairness => ("The lane is waiting for its turn behind other lanes.".to_owned(), show_lane),
    };
    Diagnosis { reason: Some(reason), explanation, advice: Some(advice) }
}
