//! Makes the attempts of requests against the stubs. The publisher's own code decides what follows each.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::DestinationName;
use forebay_core::model::step::StepError;
use forebay_core::model::time::Timestamp;
use forebay_publisher::simulated::{Decision, SimulatedReply, SimulatedRequest};
use http::{HeaderMap, StatusCode};

use super::stubs::StubbedAttempt;
use super::{MemoryHost, Scheduled, StepKey, UNPLACED};
use crate::database::TestDatabase;

/// A request that is on the agenda.
pub(super) struct OpenRequest {
    destination: DestinationName,
    attempts: SimulatedRequest,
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
    /// Sends a new request, or holds it until it is due.
    pub(super) fn submit_request(&mut self, step: StepKey, message: &NewMessage) {
        if message.step.as_ref().is_some_and(|call| call.tag.throttles_lane) {
            self.back_off(&message.destination, message.due_at);
        }
        let attempts = SimulatedRequest::new(message).expect("the message belongs to a step");
        self.send(step, Box::new(OpenRequest { destination: message.destination.clone(), attempts }));
    }

    /// Begins the next attempt, or puts it on the agenda if the request or its destination is backing off.
    pub(super) fn send(&mut self, step @ (index, number): StepKey, mut request: Box<OpenRequest>) {
        let run = &mut self.runs[index];
        run.journal[number as usize].sent_at = None;
        let due_at = request.attempts.due_at(self.backoffs.get(&request.destination).copied().unwrap_or(self.now));
        if due_at > self.now {
            run.held.insert(number);
            self.agenda.insert((UNPLACED, due_at, step), Scheduled::Send(request));
            return;
        }
        if let Err(error) = request.attempts.admit(self.now) {
            return self.end_step(step, Err(error));
        }
        let operation = &run.journal[number as usize].operation;
        let stub = self.stubs.attempt(step, operation, request.attempts.timeout(), self.flow.manifest());
        let is_stubbed_failure = match &stub {
            None => false,
            Some(StubbedAttempt::Reply(_, SimulatedReply::Response(status, ..))) => !status.is_success(),
            Some(_) => true,
        };
        let database = self.databases.iter().find(|database| database.name == request.destination).cloned();
        match (database, stub) {
            (Some(database), stub) if !is_stubbed_failure => {
                self.database_calls.push_back(DatabaseCall { database, step, request, stub });
            }
            (_, Some(attempt)) => self.await_reply(step, request, attempt),
            (_, None) => {
                run.held.insert(number);
                run.unstubbed.insert(number);
            }
        }
    }

    /// Runs a statement, which takes no simulated time.
    pub(super) async fn call_database(&mut self, DatabaseCall { database, step, request, stub }: DatabaseCall) {
        let run = &self.runs[step.0];
        let call = run.journal[step.1 as usize].operation.request().expect("the step is a request");
        let outcome = database.call(&run.rerun.input.event.tenant, &self.incarnation, call).await;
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

    /// Says how to name a database, if a call of a statement lacks a stub. The text continues a sentence.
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
        // The run's timer has stood still, and must be set again.
        if run.held.remove(&number) {
            self.woken.insert(index);
        }
        let (after, scheduled) = match attempt {
            StubbedAttempt::Reply(after, reply) => (after, Scheduled::Reply(request, reply)),
            StubbedAttempt::Error(after, error) => {
                (after, Scheduled::End { outcome: Err(error), sent_at, reception: None })
            }
            // An exported run has recorded no end of this request.
            StubbedAttempt::Pending if run.rerun.input.began_at.is_some() => return,
            StubbedAttempt::Pending => {
                (request.attempts.timeout(), Scheduled::Reply(request, SimulatedReply::TimedOut))
            }
        };
        self.agenda.insert((UNPLACED, self.now + after, step), scheduled);
    }

    /// Ends an attempt, and either the step with it or goes on to the next one.
    pub(super) fn receive(&mut self, step: StepKey, mut request: Box<OpenRequest>, reply: SimulatedReply) {
        let Decision { outcome, backoff_until } = request.attempts.conclude(reply, self.now);
        if let Some(until) = backoff_until {
            self.back_off(&request.destination, until);
        }
        let run = &self.runs[step.0];
        let entry = &run.journal[step.1 as usize];
        if let Some(outcome) = outcome {
            self.carry_out(step, Scheduled::End { outcome, sent_at: entry.sent_at, reception: None }, self.now);
        } else if run.has_ended() || run.rerun.cancellation != Cancellation::None && !entry.is_shielded {
            // A cancellation has waited only for the attempt in flight (CAN-1).
            self.end_step(step, Err(StepError::run_cancelled()));
        } else {
            self.send(step, request);
        }
    }

    fn back_off(&mut self, destination: &DestinationName, until: Timestamp) {
        let known = self.backoffs.entry(destination.clone()).or_insert(until);
        *known = until.max(*known);
    }
}
