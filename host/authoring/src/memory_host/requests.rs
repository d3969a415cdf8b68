//! Simulates the attempts of the requests that runs of the `MemoryHost` send.
//!
//! A stub answers each attempt. SQL statements can instead run on a real database. The reply waits on the host's
//! *agenda* until its simulated time, and the publisher's own code then decides whether the step ends or is retried.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::connection::{ConnectionId, ConnectionNumber};
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::DestinationName;
use forebay_core::model::step::StepError;
use forebay_core::model::time::Timestamp;
use forebay_publisher::simulated::{Decision, SimulatedReply, SimulatedRequest};
use http::{HeaderMap, StatusCode};

use super::stubs::StubbedAttempt;
use super::{AgendaKey, MemoryHost, Scheduled, StepKey};
use crate::database::TestDatabase;
use crate::held_writes;

/// A request that is on the agenda.
pub(super) struct OpenRequest {
    /// Its destination, and its connection there.
    lane: (DestinationName, ConnectionNumber),
    /// The value of a statement's `:connection`, unless that is the run's owner.
    sql_connection: Option<ConnectionId>,
    attempts: SimulatedRequest,
    pub(super) is_safe_to_repeat: bool,
}

/// An attempt that runs on a real database.
pub(super) struct DatabaseCall {
    database: Arc<TestDatabase>,
    step: StepKey,
    request: Box<OpenRequest>,
    /// What the flow gets if the database accepts the call, so that a test does not depend on the rows that are there.
    stub: Option<StubbedAttempt>,
}

impl MemoryHost {
    /// Sends a new request, or postpones it until it is due.
    pub(super) fn submit_request(&mut self, step: StepKey, message: &NewMessage) {
        let call = message.step.as_ref().expect("the message belongs to a step");
        let lane = (message.destination.clone(), message.connection);
        // The flow has seen a rate limit and retries after a delay, so all requests to the destination wait that long.
        if call.tag.throttles_lane {
            self.back_off(&lane, message.due_at);
        }
        let manifest = self.flow.manifest();
        let destination = message.destination.as_str();
        self.held_writes.lock().observe(manifest, destination, call, &message.body);
        let repetition = held_writes::repetition(manifest, destination, call, &message.body);
        let attempts = SimulatedRequest::new(message, repetition).expect("the message belongs to a step");
        self.send(
            step,
            Box::new(OpenRequest {
                lane,
                sql_connection: call.options.sql_connection().cloned(),
                attempts,
                is_safe_to_repeat: repetition == Repetition::Safe,
            }),
        );
    }

    /// Begins the next attempt, or puts it on the agenda if the request or its destination is backing off.
    pub(super) fn send(&mut self, step @ (index, number): StepKey, mut request: Box<OpenRequest>) {
        let run = &mut self.runs[index];
        run.journal[number as usize].sent_at = None;
        let due_at = request.attempts.due_at(self.backoffs.get(&request.lane).copied().unwrap_or(self.now));
        if due_at > self.now {
            run.postponed.insert(number);
            self.agenda.insert(AgendaKey::unplaced(due_at, step), Scheduled::Send(request));
            return;
        }
        // This fails if the request has expired while it waited.
        if let Err(error) = request.attempts.admit(self.now) {
            return self.end_step(step, Err(error));
        }
        let operation = &run.journal[number as usize].operation;
        let stub =
            self.stubs.attempt(step, operation, request.lane.1, request.attempts.timeout(), self.flow.manifest());
        // A stub for a failure takes precedence over a real database, so that a test can still simulate errors.
        let is_stubbed_failure = match &stub {
            None => false,
            Some(StubbedAttempt::Reply(_, SimulatedReply::Response(status, ..))) => !status.is_success(),
            Some(_) => true,
        };
        let database = self.databases.iter().find(|database| database.name == request.lane.0).cloned();
        match (database, stub) {
            (Some(database), stub) if !is_stubbed_failure => {
                self.database_calls.push_back(DatabaseCall { database, step, request, stub });
            }
            (_, Some(attempt)) => self.await_reply(step, request, attempt),
            // The request stays outstanding. That is no error yet, because the flow may still abort it.
            (_, None) => {
                run.postponed.insert(number);
                run.unstubbed.insert(number);
            }
        }
    }

    /// Runs a statement, which takes no simulated time.
    pub(super) async fn call_database(&mut self, DatabaseCall { database, step, request, stub }: DatabaseCall) {
        let run = &self.runs[step.0];
        let call = run.journal[step.1 as usize].operation.request().expect("the step is a request");
        let owner = run.rerun.input.accounts.owner.as_ref().map(|owner| &owner.connection);
        let connection = owner.or(request.sql_connection.as_ref());
        let outcome = database.call(&run.rerun.input.event.tenant, connection, &self.incarnation, call).await;
        let attempt = match (outcome, stub) {
            (Ok(response), Some(stub)) if response.status == 200 => stub,
            (Ok(response), _) => {
                let status = StatusCode::from_u16(response.status).expect("a database's status is valid");
                let reply = SimulatedReply::Response(status, HeaderMap::new(), Box::new(Ok(response)));
                StubbedAttempt::Reply(Duration::ZERO, reply)
            }
            (Err(error), _) => StubbedAttempt::Error(Duration::ZERO, error),
        };
        self.await_reply(step, request, attempt);
    }

    /// Returns advice to append to an error, if the request that lacks a stub is an SQL statement, or else an empty
    /// string.
    pub(crate) fn database_hint(&self) -> String {
        let target = self.unstubbed_request().map(|operation| operation.target());
        let mut databases = self.flow.manifest().destinations.iter().filter(|declared| !declared.statements.is_empty());
        match databases.find(|declared| Some(declared.name.as_str()) == target) {
            Some(declared) => {
                format!(", or name a database with --destination {}=postgres://USER:PASSWORD@HOST/NAME", declared.name)
            }
            None => String::new(),
        }
    }

    /// Puts the end of an attempt that has begun on the agenda.
    fn await_reply(&mut self, step @ (index, number): StepKey, request: Box<OpenRequest>, attempt: StubbedAttempt) {
        let run = &mut self.runs[index];
        let sent_at = Some(self.now);
        run.journal[number as usize].sent_at = sent_at;
        // The timeout with which the flow awaits its steps was paused while this request waited to be sent. Executing
        // the run sets it again.
        if run.postponed.remove(&number) {
            self.woken.insert(index);
        }
        let (after, scheduled) = match attempt {
            StubbedAttempt::Reply(after, reply) => (after, Scheduled::Reply(request, reply)),
            StubbedAttempt::Error(after, error) => {
                (after, Scheduled::End { outcome: Err(error), sent_at, reception: None })
            }
            // Only a run that was exported from a real host has `began_at`. The request never ended there, so it must
            // not time out here.
            StubbedAttempt::Pending if run.rerun.input.began_at.is_some() => return,
            StubbedAttempt::Pending => {
                (request.attempts.timeout(), Scheduled::Reply(request, SimulatedReply::TimedOut))
            }
        };
        self.agenda.insert(AgendaKey::unplaced(self.now + after, step), scheduled);
    }

    /// Handles the reply to an attempt, by either ending the step or going on to the next attempt.
    pub(super) fn receive(&mut self, step: StepKey, mut request: Box<OpenRequest>, reply: SimulatedReply) {
        let Decision { outcome, backoff_until } = request.attempts.conclude(reply, self.now);
        if let Some(until) = backoff_until {
            self.back_off(&request.lane, until);
        }
        let run = &self.runs[step.0];
        let entry = &run.journal[step.1 as usize];
        if let Some(outcome) = outcome {
            self.carry_out(step, Scheduled::End { outcome, sent_at: entry.sent_at, reception: None }, self.now);
        } else if run.has_ended() || run.rerun.cancellation != Cancellation::None && !entry.is_shielded {
            // A cancellation lets the attempt in flight finish, but allows no retry. The exception is a
            // shielded step.
            self.end_step(step, Err(StepError::run_cancelled()));
        } else {
            self.send(step, request);
        }
    }

    fn back_off(&mut self, lane: &(DestinationName, ConnectionNumber), until: Timestamp) {
        let known = self.backoffs.entry(lane.clone()).or_insert(until);
        *known = until.max(*known);
    }
}
