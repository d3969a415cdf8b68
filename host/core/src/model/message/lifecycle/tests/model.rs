//! Model of one message and two hosts that compete for its shard.

use super::*;

/// Length of a tick in milliseconds. Equal to the retry delay, to keep the state space small.
const TICK: i64 = 1_000;
const TICKS_MAX: i64 = 3;
pub(super) const OWNERS: usize = 2;

/// Parameters of one exploration.
#[derive(Clone, Copy)]
pub(super) struct Scenario {
    pub(super) uncertain: UncertainPolicy,
    /// Operator commands, each issued once at an arbitrary point.
    pub(super) commands: &'static [Command],
    pub(super) expires: bool,
    pub(super) bug: Option<Bug>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Command {
    Cancel,
    Reschedule,
    Redrive,
    Resolve(Resolution),
}

/// A deliberately injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    /// The owner sends before Publish Admission.
    SentBeforeAdmission,
    /// Admission does not check shard ownership.
    AdmissionNotFenced,
    /// Admission does not check the claimed generation.
    GenerationNotCompared,
    /// Outcomes are recorded without checking the attempt number.
    AttemptNotCompared,
    /// The owner sends after its lease has expired.
    SentAfterLease,
    /// Cancellation ignores uncertain attempts.
    UncertaintyForgotten,
    /// Recovery assumes that the previous owner's attempt was not sent.
    RecoveredAsNotSent,
}

/// In-memory state of a shard owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Owner {
    /// Epoch under which the host acquired the shard; may be stale.
    epoch: Option<u8>,
    /// Whether the previous owner's open attempt has been recovered.
    has_recovered: bool,
    claim: Option<Claim>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Claim {
    generation: u32,
    /// Attempt number, once admitted.
    attempt: Option<u32>,
    sent: Option<SendResult>,
    /// Whether the outcome was already written by a call whose reply was lost.
    is_recorded: bool,
}

/// Whether the destination accepted a request, and whether its response arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SendResult {
    accepted: bool,
    responded: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Model {
    pub(super) lifecycle: Lifecycle,
    epoch: u8,
    owners: [Owner; OWNERS],
    now: i64,
    /// Bitmask of the scenario's commands that have not been issued yet.
    commands: u8,
    /// Number of accepted deliveries since the last redrive.
    accepted: u8,
    /// Whether the destination ever accepted the message.
    ever_accepted: bool,
    /// Whether a cancellation was acknowledged.
    cancelled: bool,
    /// Whether an operator resolved the message.
    resolved: bool,
    /// Earliest tick at which a send is allowed.
    not_before: i64,
    /// `(generation, attempt)` of every recorded outcome, excluding refunded attempts.
    recorded: Vec<(u32, u32)>,
}

/// An atomic transition of the model.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// A host acquires the shard and fences the previous owner.
    TakeOver(usize),
    Recover(usize),
    Claim(usize),
    Admit(usize),
    Send(usize, SendResult),
    Record {
        owner: usize,
        reply_lost: bool,
    },
    /// A host loses its in-memory state.
    Crash(usize),
    Expire(usize),
    Command(usize),
    Tick,
}

fn at(ticks: i64) -> Timestamp {
    Timestamp::from_millis(ticks * TICK)
}

const RETRY: RetryPolicy = RetryPolicy {
    initial: std::time::Duration::from_millis(TICK as u64),
    max: std::time::Duration::from_millis(TICK as u64),
    failures_max: 2,
};

impl Model {
    pub(super) fn new(scenario: Scenario) -> Self {
        let due_at = at(1);
        Self {
            lifecycle: Lifecycle {
                state: MessageState::Scheduled,
                generation: 1,
                attempt: 0,
                uncertain_attempts: 0,
                due_at,
                eligible_at: due_at,
                expire_at: scenario.expires.then_some(at(3)),
                admitted_at: None,
                finished_at: None,
            },
            epoch: 0,
            owners: [Owner::default(); OWNERS],
            now: 0,
            commands: (1 << scenario.commands.len()) - 1,
            accepted: 0,
            ever_accepted: false,
            cancelled: false,
            resolved: false,
            not_before: 1,
            recorded: Vec::new(),
        }
    }

    pub(super) fn owns(&self, owner: usize) -> bool {
        self.owners[owner].epoch == Some(self.epoch)
    }

    pub(super) fn steps(&self, scenario: Scenario) -> Vec<Step> {
        let mut steps = Vec::new();
        for owner in 0..OWNERS {
            self.push_owner_steps(owner, scenario, &mut steps);
        }
        let is_pending = |index: &usize| self.commands & 1 << index != 0;
        steps.extend((0..scenario.commands.len()).filter(is_pending).map(Step::Command));
        if self.now < TICKS_MAX {
            steps.push(Step::Tick);
        }
        steps
    }

    fn push_owner_steps(&self, owner: usize, scenario: Scenario, steps: &mut Vec<Step>) {
        let Owner { epoch, has_recovered, claim } = self.owners[owner];
        if !self.owns(owner) && usize::from(self.epoch) < OWNERS {
            steps.push(Step::TakeOver(owner));
        }
        if epoch.is_some() {
            steps.push(Step::Crash(owner));
        }
        if self.owns(owner) && !has_recovered {
            steps.push(Step::Recover(owner));
        }
        // A fenced owner keeps working until its local lease guard expires; the store must reject its writes.
        match claim {
            None if has_recovered && self.lifecycle.state.is_pending() && self.is_eligible() => {
                steps.push(Step::Claim(owner));
                steps.push(Step::Expire(owner));
            }
            None => {}
            Some(Claim { attempt: None, sent: None, .. }) if scenario.bug == Some(Bug::SentBeforeAdmission) => {
                self.push_send_steps(owner, steps);
            }
            Some(Claim { attempt: None, .. }) => steps.push(Step::Admit(owner)),
            Some(Claim { sent, is_recorded, .. }) => {
                let may_send = self.owns(owner) || scenario.bug == Some(Bug::SentAfterLease);
                if sent.is_none() && !is_recorded && may_send {
                    self.push_send_steps(owner, steps);
                }
                // An outcome without a send models an expired lease or a failed connection.
                steps.extend([false, true].map(|reply_lost| Step::Record { owner, reply_lost }));
            }
        }
    }

    fn push_send_steps(&self, owner: usize, steps: &mut Vec<Step>) {
        for (accepted, responded) in [(true, true), (true, false), (false, true), (false, false)] {
            steps.push(Step::Send(owner, SendResult { accepted, responded }));
        }
    }

    pub(super) fn is_eligible(&self) -> bool {
        self.lifecycle.eligible_at <= at(self.now)
    }

    /// Returns the state after `step`, or the invariant that the step violates.
    pub(super) fn apply(&self, step: Step, scenario: Scenario) -> Result<Self, String> {
        let mut model = self.clone();
        let now = at(self.now);
        match step {
            Step::TakeOver(owner) => {
                model.epoch += 1;
                model.owners[owner] = Owner { epoch: Some(model.epoch), has_recovered: false, claim: None };
            }
            Step::Recover(owner) => {
                model.recover(scenario)?;
                model.owners[owner].has_recovered = true;
            }
            Step::Claim(owner) => {
                let generation = self.lifecycle.generation;
                let claim = Claim { generation, attempt: None, sent: None, is_recorded: false };
                model.owners[owner].claim = Some(claim);
            }
            Step::Admit(owner) => model.admit(owner, scenario),
            Step::Send(owner, sent) => model.send(owner, sent)?,
            Step::Record { owner, reply_lost } => model.record(owner, reply_lost, scenario)?,
            Step::Crash(owner) => model.owners[owner] = Owner::default(),
            Step::Expire(owner) => {
                if self.owns(owner) {
                    model.lifecycle.expire(self.lifecycle.generation, now);
                }
            }
            Step::Command(command) => {
                model.commands &= !(1 << command);
                model.command(scenario.commands[command], scenario)?;
            }
            Step::Tick => model.now += 1,
        }
        if self.lifecycle.state.is_terminal()
            && model.lifecycle.state != self.lifecycle.state
            && !matches!(step, Step::Command(_))
        {
            return Err(format!(
                "terminal state {:?} changed to {:?} without a command",
                self.lifecycle.state, model.lifecycle.state
            ));
        }
        Ok(model)
    }

    fn admit(&mut self, owner: usize, scenario: Scenario) {
        let claim = self.owners[owner].claim.expect("owner should have a claim");
        let is_fenced = !self.owns(owner) && scenario.bug != Some(Bug::AdmissionNotFenced);
        let generation =
            if scenario.bug == Some(Bug::GenerationNotCompared) { self.lifecycle.generation } else { claim.generation };
        let attempt = if is_fenced { None } else { self.lifecycle.admit(generation, at(self.now)) };
        self.owners[owner].claim = attempt.map(|attempt| Claim { generation, attempt: Some(attempt), ..claim });
    }

    fn send(&mut self, owner: usize, sent: SendResult) -> Result<(), String> {
        let claim = self.owners[owner].claim.as_mut().expect("owner should have a claim");
        claim.sent = Some(sent);
        let is_admitted = self.lifecycle.state == MessageState::Publishing
            && (self.lifecycle.generation, Some(self.lifecycle.attempt)) == (claim.generation, claim.attempt);
        if !is_admitted {
            return Err(format!("sent in state {:?} without a matching admission", self.lifecycle.state));
        }
        if self.cancelled {
            return Err("sent after an acknowledged cancel".to_owned());
        }
        if self.now < self.not_before {
            return Err("sent early".to_owned());
        }
        if sent.accepted && self.accepted > 0 && self.lifecycle.uncertain_attempts == 0 {
            return Err("delivered twice without an uncertain attempt".to_owned());
        }
        self.accepted += u8::from(sent.accepted);
        self.ever_accepted |= sent.accepted;
        Ok(())
    }

    fn record(&mut self, owner: usize, reply_lost: bool, scenario: Scenario) -> Result<(), String> {
        let Claim { generation, attempt, sent, is_recorded } =
            self.owners[owner].claim.expect("owner should have a claim");
        let attempt = attempt.unwrap_or(1);
        let outcome = match sent {
            Some(SendResult { responded: false, .. }) => Outcome::Unknown,
            Some(SendResult { accepted: true, .. }) => Outcome::Published,
            Some(SendResult { accepted: false, .. }) | None => Outcome::Retriable { retry_after: None },
        };
        // Unsent attempts are refunded.
        let completion = self.completion_for(generation, attempt, &outcome, sent.is_none(), scenario);
        let completion = match scenario.bug {
            Some(Bug::AttemptNotCompared) => AttemptCompletion {
                generation: self.lifecycle.generation,
                attempt: self.lifecycle.attempt,
                ..completion
            },
            Some(_) | None => completion,
        };
        if self.owns(owner) || scenario.bug == Some(Bug::AttemptNotCompared) {
            self.complete_attempt(completion, is_recorded)?;
        }
        let claim = self.owners[owner].claim.as_mut().expect("owner should have a claim");
        claim.is_recorded = true;
        if !reply_lost || is_recorded {
            self.owners[owner].claim = None;
        }
        Ok(())
    }

    fn completion_for(
        &self,
        generation: u32,
        attempt: u32,
        outcome: &Outcome,
        refunded: bool,
        scenario: Scenario,
    ) -> AttemptCompletion {
        let failures_max = if refunded { u32::MAX } else { RETRY.failures_max };
        let retry = RetryPolicy { failures_max, ..RETRY };
        let (id, expire_at) = (MessageId::from_bytes([3; 16]), self.lifecycle.expire_at);
        let after = after_attempt(id, attempt, expire_at, outcome, &retry, scenario.uncertain, at(self.now));
        AttemptCompletion { generation, attempt, after, uncertain: *outcome == Outcome::Unknown, refunded }
    }

    fn complete_attempt(&mut self, completion: AttemptCompletion, is_repeated: bool) -> Result<(), String> {
        let was_terminal = self.lifecycle.state.is_terminal();
        if !self.lifecycle.complete_attempt(completion, at(self.now)) {
            return Ok(());
        }
        if was_terminal {
            return Err("outcome applied to a terminal message".to_owned());
        }
        if is_repeated {
            return Err("repeated outcome applied twice".to_owned());
        }
        if !completion.refunded {
            if self.recorded.contains(&(completion.generation, completion.attempt)) {
                return Err("an attempt has two outcomes".to_owned());
            }
            self.recorded.push((completion.generation, completion.attempt));
        }
        if completion.after == AfterAttempt::Published && self.accepted == 0 {
            return Err("published but never accepted".to_owned());
        }
        if let AfterAttempt::RetryAt(_) = completion.after {
            self.not_before = self.now + 1;
        }
        Ok(())
    }

    /// Marks the previous owner's open attempt as uncertain.
    fn recover(&mut self, scenario: Scenario) -> Result<(), String> {
        if self.lifecycle.state != MessageState::Publishing {
            return Ok(());
        }
        let outcome = match scenario.bug {
            Some(Bug::RecoveredAsNotSent) => Outcome::Retriable { retry_after: None },
            Some(_) | None => Outcome::Unknown,
        };
        let completion =
            self.completion_for(self.lifecycle.generation, self.lifecycle.attempt, &outcome, false, scenario);
        self.complete_attempt(completion, false)
    }

    fn command(&mut self, command: Command, scenario: Scenario) -> Result<(), String> {
        let now = at(self.now);
        let lifecycle = &mut self.lifecycle;
        if scenario.bug == Some(Bug::UncertaintyForgotten) {
            lifecycle.uncertain_attempts = 0;
        }
        match command {
            Command::Cancel => {
                self.cancelled |= lifecycle.cancel(now).is_ok();
                if self.cancelled && self.ever_accepted && !self.resolved {
                    return Err("cancelled after delivery".to_owned());
                }
            }
            Command::Reschedule => {
                if lifecycle.reschedule(at(self.now + 1)).is_ok() {
                    self.not_before = self.now + 1;
                    if self.ever_accepted && !self.resolved {
                        return Err("rescheduled after delivery".to_owned());
                    }
                }
            }
            Command::Redrive => {
                if lifecycle.redrive(now).is_ok() {
                    (self.accepted, self.not_before) = (0, self.now);
                }
            }
            Command::Resolve(resolution) => {
                if lifecycle.resolve(resolution, now).is_ok() {
                    (self.resolved, self.not_before) = (true, self.now);
                    if resolution == Resolution::Published {
                        self.accepted = self.accepted.max(1);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns `true` if the message is terminal or awaits an operator.
    pub(super) fn is_settled(&self) -> bool {
        self.lifecycle.state.is_terminal() || self.lifecycle.state == MessageState::Uncertain
    }
}
