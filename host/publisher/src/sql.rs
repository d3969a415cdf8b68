//! The adapter for SQL destinations, which runs a pack's statements on a PostgreSQL or MySQL database.
//!
//! A step calls the statement `NAME` as `POST /NAME`, or read-only as `GET /NAME`. A write can apply exactly once,
//! because its transaction also stores a receipt (see `sql::destination::receipts`). The table shows what each result
//! means for the step, and for the destination's circuit breaker.
//!
//! | result                                        | outcome                 | circuit      |
//! |-----------------------------------------------|-------------------------|--------------|
//! | committed, or found in a receipt              | `200` for the flow      | healthy      |
//! | a constraint is violated                      | `409` for the flow      | healthy      |
//! | a value is refused                            | `422` for the flow      | healthy      |
//! | deadlock, or timeout before the commit        | retriable               | inconclusive |
//! | no connection, or lost before the commit      | retriable               | failed       |
//! | connection lost, or timeout, in the commit    | unknown                 | rejected     |
//! | login refused                                 | retriable, refunded     | failed       |
//! | connection is recalled for another tenant     | retriable, refunded     | not called   |
//! | statement is missing, unapproved or rejected  | retriable, refunded     | not called   |
//!
//! A call is stored as a request because a new kind of step would need its own path through journals, replays, drains,
//! fixtures and previews.

mod databases;
mod pool;
mod statements;

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination::Destination;
use forebay_core::model::header::Header;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_core::model::sql::SqlTarget;
use forebay_core::model::statements::GenerationStatements;
use forebay_core::model::step::{StepCall, StepError, StepErrorKind, StepResponse};
use forebay_platform::env::{self, Env};
use forebay_platform::outbound::{Channels, SsrfGuard};
use forebay_platform::semaphore::FairSemaphore;
use forebay_sql::destination::{Call, CallError, ConnectError, Executed, Mode, ReceiptTerms, Session, Statement};
use forebay_store::{Payload, Store, StoreError};
use forebay_tenants::{Access, Postponement, Tenants, Traffic};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Method;
use tokio::time::{Instant, timeout_at};

pub use self::databases::{Databases, Preparation};
use self::pool::{Pool, Pools, Reservation};
use self::statements::LookupError;
pub(super) use self::statements::StatementCache;
use super::adapter::Adapter;
use super::attempt::SMALL_RESPONSE_BYTES;
use super::attempt_result::{AttemptReport, AttemptResult};
use super::http::timeout_of;
use super::message::ClaimedMessage;
use super::permits::{ConnectionPermit, PermitPool};
use super::send_deadline::SendDeadline;
use super::waits::{WaitReason, Waits};

/// Time allowed for checking a destination that an operator has just set, or the statements of an activation.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Receipts stay for this much longer than promised, which covers the difference between the hosts' clocks.
const RECEIPT_MARGIN: Duration = Duration::from_secs(3_600);

/// What the SQL destinations of a host share.
pub(super) struct SqlContext {
    pub(super) guard: SsrfGuard,
    pub(super) permits: PermitPool,
    pub(super) channels: Channels,
    pub(super) response_memory: Arc<FairSemaphore>,
    pub(super) waits: Arc<Waits>,
    pub(super) pools: Pools,
    pub(super) store: Store,
    pub(super) statements: StatementCache,
    pub(super) env: Env,
}

/// Adapter for one SQL destination.
pub(super) struct SqlDestination {
    pool: Arc<Pool>,
    target: SqlTarget,
    receipts: Option<Duration>,
}

impl SqlDestination {
    /// Creates the adapter that takes the destination's calls.
    pub(super) fn start(
        context: Arc<SqlContext>,
        tenants: Tenants,
        destination: Arc<Destination>,
        target: &SqlTarget,
    ) -> Self {
        Self::new(Pool::new(context, tenants, destination, target).start(target), target)
    }

    /// Creates an adapter for [`Self::check`], which must not wait behind the destination's calls.
    pub(super) fn detached(
        context: Arc<SqlContext>,
        tenants: Tenants,
        destination: Arc<Destination>,
        target: &SqlTarget,
    ) -> Self {
        Self::new(Arc::new(Pool::new(context, tenants, destination, target)), target)
    }

    fn new(pool: Arc<Pool>, target: &SqlTarget) -> Self {
        Self { pool, target: target.clone(), receipts: target.receipts }
    }

    /// Tries the login, the receipts and the statements of `packs`, and returns notes for the operator.
    pub(super) async fn check(&self, packs: &[(PackName, GenerationStatements)]) -> Vec<String> {
        let mut notes = Vec::new();
        let problems = async {
            let mut pooled = match self.pool.connect().await {
                Ok(pooled) => pooled,
                Err(error) => return vec![format!("cannot connect: {}", error.explain())],
            };
            let session = &mut pooled.session;
            let mut problems = Vec::new();
            if self.receipts.is_some() {
                match self.pool.inspect_receipts(session).await {
                    Ok(found) => notes.extend(found.iter().map(ToString::to_string)),
                    Err(error) => problems.push(error.to_string()),
                }
            }
            for (pack, statements) in packs {
                problems.extend(self.check_pack(session, pack, statements).await);
            }
            problems
        };
        let problems = timeout_at(env::deadline(CHECK_TIMEOUT), problems).await;
        let problems = problems.unwrap_or_else(|_| vec!["the database does not answer".to_owned()]);
        notes.extend(problems.iter().map(|problem| format!("steps will wait until this is corrected: {problem}")));
        notes
    }

    async fn send(
        &self,
        tenant: &TenantName,
        connection: ConnectionPermit,
        payload: &Payload,
        send_deadline: &SendDeadline,
    ) -> AttemptReport {
        let Some((step, name)) = payload.step.as_ref().and_then(|step| Some((step, statement_name(step)?))) else {
            return AttemptResult::invalid("a SQL destination takes only a flow's `execute` and `query`").into();
        };
        let destination = &self.pool.destination.name;
        let lookup = self.pool.context.statements.find(payload.work_item_id, destination, &self.target, name);
        let found = match lookup.await {
            Ok(found) => found,
            Err(error @ LookupError::NoRun) => return AttemptResult::invalid(error.to_string()).into(),
            Err(error @ LookupError::Store(_)) => return AttemptResult::Aborted(error.to_string()).into(),
            // The step waits instead of failing, because an earlier attempt may already have applied the call. An
            // operator can put this right by approving the statement, or by moving the run to a version of its pack
            // that has a usable one.
            Err(error) => return AttemptReport::waiting(error.to_string(), payload.failed_attempts),
        };
        let statement = &found.statement;
        let aborted = || AttemptResult::Aborted("failed to load what the call's receipts depend on".to_owned()).into();
        let names = self.pool.tenants.resources().names_with_receipts();
        let Ok(other_names) = self.pool.context.statements.other_names(&found, destination, names).await else {
            return aborted();
        };
        let mode = self.mode(tenant, statement, &other_names, payload, step).await;
        let (Ok(mode), Ok(may_lack_receipt)) = (mode, self.may_lack_receipt(payload, step).await) else {
            return aborted();
        };
        let timeout = self.timeout(Some(payload));
        let bytes_max = step.response_bytes_max as usize;
        let owner = payload.accounts.owner.as_ref().map(|owner| &owner.connection);
        let run_connection = owner.or(step.options.sql_connection());
        let attempt = SqlAttempt {
            pool: &self.pool,
            call: Call { statement, tenant, connection: run_connection, body: &payload.body, mode, bytes_max, timeout },
            name,
            failed_attempts: payload.failed_attempts,
            may_lack_receipt,
            send_deadline,
        };
        attempt.run(connection).await
    }

    /// Decides whether the call is a read, a plain write, or a write with a receipt.
    async fn mode<'a>(
        &'a self,
        tenant: &TenantName,
        statement: &Statement,
        other_names: &'a [DestinationName],
        payload: &'a Payload,
        step: &StepCall,
    ) -> Result<Mode<'a>, StoreError> {
        if step.method == Method::GET {
            return Ok(Mode::Read);
        }
        // A step keeps the period of receipts under which it was stored, even if the destination has shortened it
        // since.
        let Some(period) = self.receipts.max(step.options.receipts) else { return Ok(Mode::AtLeastOnce) };
        let Pool { context, tenants, destination, .. } = &*self.pool;
        // A statement's `key` names parameters, such as an order number, that make it apply once across all calls. A
        // tenant that is deleted and created again must start afresh, so its creation time is part of such a receipt.
        let tenant_created_at =
            if statement.has_key() { context.store.tenants().created_at(tenant).await? } else { None };
        Ok(Mode::ExactlyOnce(ReceiptTerms {
            key: &payload.idempotency_key,
            expire_at: context.env.now() + period + RECEIPT_MARGIN,
            destination: &destination.name,
            other_names,
            tenant_created_at,
            // The first write leaves a mark among the receipts. Later writes wait if that is missing, because the
            // receipts have then been lost.
            is_first_use: !tenants.resources().has_had_receipts(&destination.name),
            format_0_until: context.store.format_0().until(),
        }))
    }

    /// Returns `true` if the call may have been applied so long ago that its receipt has expired.
    async fn may_lack_receipt(&self, payload: &Payload, step: &StepCall) -> Result<bool, StoreError> {
        let Some(period) = step.options.receipts else { return Ok(false) };
        let context = &self.pool.context;
        let since = match payload.work_item_id {
            // An operator's replay is sending a write again that never got a response. It may have been applied at any
            // time since the original run was created. If that run is gone, the time is unknown.
            Some(run) if step.options.is_unanswered => context.store.journals().original_created_at(run).await?,
            // An earlier attempt may have committed, but not before the message was created, which its ID tells.
            _ if payload.uncertain_attempts > 0 => Some(payload.id.time()),
            _ => return Ok(false),
        };
        Ok(since.is_none_or(|since| context.env.now() > since + period))
    }
}

/// Returns the name of the statement that a step calls, unless it is some other request.
fn statement_name(step: &StepCall) -> Option<&str> {
    // Attaching blobs and subscribing a webhook route are features of HTTP requests only.
    let is_call = matches!(step.method, Method::GET | Method::POST)
        && step.options.attachments.is_empty()
        && step.options.registers.is_none();
    if is_call { step.path.strip_prefix('/') } else { None }
}

/// One attempt in progress.
struct SqlAttempt<'a> {
    pool: &'a Pool,
    call: Call<'a>,
    /// The statement's name.
    name: &'a str,
    failed_attempts: u32,
    /// Whether an earlier attempt may have been applied so long ago that its receipt has expired.
    may_lack_receipt: bool,
    send_deadline: &'a SendDeadline,
}

impl SqlAttempt<'_> {
    async fn run(&self, connection: ConnectionPermit) -> AttemptReport {
        let tenant = Some(self.call.tenant);
        let waits = &self.pool.context.waits;
        let destination = &self.pool.destination.name;
        let recalled = connection.recalled();
        let mut reservation = self.pool.reserve(connection);
        let deadline = env::deadline(self.call.timeout);
        let executed = tokio::select! {
            biased;
            executed = timeout_at(deadline, self.execute(&mut reservation)) => executed,
            // Nothing has been committed, and dropping the reservation interrupts the statement.
            () = recalled => {
                let reason = format!("statement `{}` was rolled back, as another tenant had no connection", self.name);
                return AttemptResult::Aborted(reason).into();
            }
        };
        let executed = match executed {
            Ok(Ok(executed)) => executed,
            Ok(Err(error @ ConnectError::Denied)) => return AttemptResult::Denied(error.to_string()).into(),
            Ok(Err(error @ (ConnectError::NoAccount(_) | ConnectError::Refused(_)))) => {
                return AttemptResult::Misconfigured(error.to_string()).into();
            }
            Ok(Err(error @ ConnectError::Unreachable(_))) => return AttemptResult::not_sent(error.to_string()).into(),
            // If it is the server that hangs, the next login fails, and that opens the circuit.
            Err(_elapsed) => {
                let millis = self.call.timeout.as_millis();
                return self
                    .rolled_back(format!("no result within {millis} ms: if it is slow, raise the step's `timeout`"));
            }
        };
        let session = reservation.session().expect("it has executed the call");
        let has_marked = executed.is_ok() && matches!(self.call.mode, Mode::ExactlyOnce(terms) if terms.is_first_use);
        let mut report = self.conclude(session, executed, deadline).await;
        // Remember in the host's own store that the destination has its mark, so that a loss of the receipts can be
        // told from a first use. If this fails, the next write tries again.
        if has_marked && let Err(error) = self.pool.tenants.resources().record_receipts(destination).await {
            tracing::warn!(%destination, %error, "failed to record that a destination has receipts");
        }
        // The connection's permit is still held here, which bounds the number of results that wait for memory.
        if let Some(Ok(StepResponse { body, .. })) = &report.step_outcome
            && body.len() as u64 > SMALL_RESPONSE_BYTES
        {
            let memory = self.pool.context.response_memory.acquire(tenant, body.len() as u64);
            report.response_permit = Some(waits.observe(WaitReason::Memory, destination, memory).await);
        }
        report
    }

    async fn execute(&self, reservation: &mut Reservation<'_>) -> Result<Result<Executed, CallError>, ConnectError> {
        if let Some(session) = reservation.reuse() {
            match session.execute(&self.call).await {
                // The server may have closed it while it was idle, or it may be older than a `GRANT`. Nothing has been
                // committed.
                Err(CallError::Disconnected(_) | CallError::Denied(_)) if !session.may_be_running() => {}
                executed => return Ok(executed),
            }
        }
        Ok(reservation.connect().await?.execute(&self.call).await)
    }

    /// Commits an executed write, and returns the report for the call.
    async fn conclude(
        &self,
        session: &mut Session,
        executed: Result<Executed, CallError>,
        deadline: Instant,
    ) -> AttemptReport {
        let write = match executed {
            Ok(Executed::Done(result)) => return respond(200, result),
            // No receipt was found, but it may have expired. Committing could apply the write twice, and reporting a
            // refusal could deny a write that has happened. The step therefore gets an unknown outcome and no retry.
            Ok(Executed::Uncommitted(_)) | Err(CallError::Refused(_) | CallError::TooLarge)
                if self.may_lack_receipt =>
            {
                let error = "an attempt may have been applied, and its receipt would have expired: check the database";
                return AttemptReport { is_last: true, is_unrelated: true, ..AttemptResult::no_response(error).into() };
            }
            Ok(Executed::Uncommitted(write)) => write,
            Err(error) => return self.report(error),
        };
        // A write takes effect at its commit, so the send deadline is checked here. After that deadline, this host's
        // lease on the message may have expired, and another host may already have given the flow another outcome.
        if let Err(reason) = self.send_deadline.remaining() {
            return AttemptResult::Aborted(reason.to_string()).into();
        }
        match timeout_at(deadline, session.commit(write)).await {
            Ok(Ok(result)) => respond(200, result),
            Ok(Err(error @ (CallError::Disconnected(_) | CallError::Other(_)))) => {
                AttemptResult::no_response(format!("the commit is unconfirmed: {error}")).into()
            }
            // The server has rolled back, as for a deferred constraint or a serialization failure.
            Ok(Err(error)) => self.report(error),
            Err(_elapsed) => AttemptReport {
                // Without a receipt, each repeat may take effect, so the run is soon reported as stuck.
                is_unfinished_write: matches!(self.call.mode, Mode::AtLeastOnce),
                ..AttemptResult::no_response("the commit was not confirmed in time").into()
            },
        }
    }

    /// Returns the report for a call that has not been applied.
    fn report(&self, error: CallError) -> AttemptReport {
        match error {
            CallError::Refused(refusal) => {
                let (status, body) = refusal.to_response(self.name);
                respond(status, body)
            }
            CallError::TooLarge => {
                let limit = self.call.bytes_max;
                let message = format!(
                    "the result exceeds `limits.response_kib` ({limit} bytes), and nothing was changed: return fewer rows"
                );
                deliver(Err(StepError { kind: StepErrorKind::TooLarge, message }))
            }
            CallError::Conflict(_) | CallError::Other(_) => self.rolled_back(error),
            CallError::Misconfigured(_) | CallError::Denied(_) => {
                AttemptReport::waiting(format!("statement `{}`: {error}", self.name), self.failed_attempts)
            }
            CallError::Disconnected(_) => AttemptResult::not_sent(error.to_string()).into(),
        }
    }

    /// Returns the report for a failure that concerns only the rows of this call. It is retried, but does not count
    /// towards the destination's circuit breaker.
    fn rolled_back(&self, reason: impl std::fmt::Display) -> AttemptReport {
        let result = AttemptResult::not_sent(format!("statement `{}`: {reason}", self.name));
        AttemptReport { is_unrelated: true, ..result.into() }
    }
}

fn respond(status: u16, json: String) -> AttemptReport {
    let content_type = Header { name: "content-type".to_owned(), value: "application/json".into() };
    deliver(Ok(StepResponse::new(status, vec![content_type], json)))
}

fn deliver(outcome: StepOutcome) -> AttemptReport {
    let status = outcome.as_ref().ok().map(|response| response.status);
    AttemptReport { step_outcome: Some(outcome), ..AttemptResult::Accepted(status).into() }
}

impl Adapter for SqlDestination {
    fn needs_payload(&self) -> bool {
        true
    }

    fn try_access(&self, message: &ClaimedMessage, run: Option<WorkItemId>) -> Result<Access, Postponement> {
        self.pool.tenants.try_access(
            run,
            &message.tenant,
            message.connection,
            &self.pool.destination,
            Traffic::Messages,
        )
    }

    fn timeout(&self, payload: Option<&Payload>) -> Duration {
        let destination = &self.pool.destination;
        payload.map_or(destination.deadline, |payload| timeout_of(payload, destination))
    }

    fn keeps_receipts(&self) -> bool {
        self.receipts.is_some()
    }

    fn attempt<'a>(
        &'a self,
        message: &'a ClaimedMessage,
        access: &'a Access,
        connection: Option<ConnectionPermit>,
        payload: Option<Payload>,
        send_deadline: &'a SendDeadline,
    ) -> BoxFuture<'a, AttemptReport> {
        async move {
            let mut report = match (connection, payload) {
                (Some(connection), Some(payload)) => {
                    self.send(&message.tenant, connection, &payload, send_deadline).await
                }
                // A claim gets a connection permit only if its destination was a database at that time.
                (None, _) => AttemptResult::Aborted("the destination has just become a database".to_owned()).into(),
                (_, None) => AttemptResult::Aborted("failed to load the message body".to_owned()).into(),
            };
            // Record a hash of the login, so that replacing the credential retries the step at once. That
            // includes a waiting step, because a statement for which the account lacks a privilege waits just like one
            // that does not fit its table.
            let is_waiting = matches!(report.result, AttemptResult::Aborted(_)) && report.delay.is_some();
            if is_waiting || report.may_blame_credential(access) {
                let Pool { tenants, destination, .. } = &*self.pool;
                report.rejected_with =
                    tenants.fingerprint(&message.tenant, message.connection, destination, access, &[]);
            }
            report
        }
        .boxed()
    }

    fn next_fingerprint(&self, tenant: &TenantName, connection: ConnectionNumber) -> Option<u64> {
        self.pool.tenants.next_fingerprint(tenant, connection, &self.pool.destination, &[])
    }

    fn config_error(&self, tenant: &TenantName, connection: ConnectionNumber) -> Option<String> {
        self.pool.tenants.problem(tenant, connection, &self.pool.destination)
    }
}
