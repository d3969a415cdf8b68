//! Executes SQL statements in a *SQL destination*: another application's PostgreSQL or MySQL database, to which flows
//! send statements as they send requests to an API. The publisher's SQL adapter calls this module, and
//! owns the connections, the retries and the deadline.
//!
//! A *call* is one statement with one or more rows of parameters. To apply a write exactly once despite retries, its
//! transaction also stores a *receipt* in that database: a row with the call's result. A statement may also declare a
//! *business key*, such as an order number. Each row of parameters then gets a receipt of its own, and is skipped if any
//! earlier row, of this call or another, has been applied with that key.
//!
//! A call is one transaction, whatever its number of rows:
//!
//! ```text
//! begin ──▶ lock the call's receipt ──▶ lock its rows' receipts ──▶ execute the other rows ──▶ fill in, and commit
//!                    │ it has a result
//!                    └──▶ roll back, and return that result
//! ```
//!
//! A receipt is locked by inserting it. An attempt that overlaps an earlier one therefore waits for that one's commit or
//! rollback, and then knows its outcome. `receipts` has their format.
//!
//! The server is not trusted, so a session's `Meter` bounds the bytes that it may send. Each operation first renews
//! that allowance, and `allow(0)` leaves room only for replies without a result, such as errors.

mod address;
mod coercion;
mod format_0;
mod mysql;
mod postgres;
mod postgres_types;
mod receipts;
mod refusal;
mod statement;
mod values;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use forebay_core::model::connection::{ConnectionId, StorageScope};
use forebay_core::model::failure::truncate_message;
use forebay_core::model::names::{DestinationName, TenantName};
pub use forebay_core::model::sql::Family;
use forebay_core::model::sql::ValueType;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use tokio::time::timeout_at;

pub use self::address::{Account, ConnectError, ServerAddress};
use self::receipts::{PURGED_RECEIPTS_MAX, ReceiptId, StoredReceipt, WriteReceipt};
pub use self::receipts::{ReceiptProblem, ReceiptTerms};
use self::refusal::NO_DATA;
pub use self::refusal::Refusal;
pub use self::statement::{InvalidStatement, Statement};
use self::values::Row;
use crate::meter::Meter;
use crate::{Class, SqlError};

/// Time before an abandoned statement is interrupted. Usually the server's own timeout has ended it by then.
const INTERRUPT_DELAY: Duration = Duration::from_millis(250);
/// Time allowed for interrupting a statement whose connection has failed. Often its server is gone too.
const LAST_INTERRUPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A flow's call of a statement.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    /// What to execute.
    pub statement: &'a Statement,
    /// The value of the parameter `:tenant`. The host binds it, so that a flow cannot act as another tenant.
    pub tenant: &'a TenantName,
    /// The run's connection: the value of `:connection`, and the owner of the call's business keys.
    pub connection: Option<&'a ConnectionId>,
    /// A JSON object with the other parameters, or an array of such objects.
    pub body: &'a [u8],
    /// Whether it writes, and under what guarantee.
    pub mode: Mode<'a>,
    /// Maximum size of the result.
    pub bytes_max: usize,
    /// Time after which the server is to give up a statement, or a transaction whose host has vanished.
    pub timeout: Duration,
}

/// What a [`Call`] may do.
#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// It runs in a read-only transaction.
    Read,
    /// It writes without a receipt.
    AtLeastOnce,
    /// It writes unless it has a receipt.
    ExactlyOnce(ReceiptTerms<'a>),
}

/// The state in which [`Session::execute`] leaves a call.
pub enum Executed {
    /// The call has this result, and needs no commit: it has only read, or an earlier attempt has applied it.
    Done(String),
    /// The write is in an open transaction.
    Uncommitted(Uncommitted),
}

/// A write that is yet to be [committed](Session::commit).
pub struct Uncommitted {
    result: String,
    receipts: Vec<StoredReceipt>,
    /// The index of the executed row, if there was only one. If a deferred constraint fails at the commit, that row is
    /// to blame.
    only_row: Option<usize>,
}

/// Why a call has failed. It has not been applied, unless the error is [`Self::Disconnected`] or [`Self::Other`] and
/// comes from the commit. The outcome is then unknown.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The values are at fault, so the flow has to decide.
    #[error("the database has refused the values")]
    Refused(Refusal),
    /// The result exceeds the call's limit.
    #[error("the result is too large")]
    TooLarge,
    /// A deadlock, a serialization failure or a timeout, with its code.
    #[error("the statement has met a deadlock, a lock or its timeout (error {0}), and was rolled back")]
    Conflict(String),
    /// The statement does not fit the database, or the account lacks a privilege. Only an operator can correct that.
    #[error("{0}")]
    Misconfigured(String),
    /// Like [`Self::Misconfigured`], for a missing privilege on the MySQL family. A session there keeps the privileges
    /// on its database that it had at its login, so only a new session is sure to see a `GRANT`.
    #[error("{0}")]
    Denied(String),
    /// Any other error of a server that works, with its number. Its message could quote a value.
    #[error("the database has returned the error {0}")]
    Other(u16),
    /// The connection has failed, or the server cannot serve it.
    #[error("the connection to the database has failed: {0}")]
    Disconnected(#[source] SqlError),
}

impl CallError {
    /// Returns the error for values that the host itself refuses, with the SQLSTATE for an invalid parameter.
    fn invalid(message: impl Into<String>) -> Self {
        Self::refused("22023", message)
    }

    /// Returns the error for a refusal in the host's own words. They go into the run's failure, so they quote no value.
    fn refused(code: &str, problem: impl Into<String>) -> Self {
        let problem = truncate_message(problem.into());
        Self::Refused(Refusal { code: code.to_owned(), message: problem.clone(), problem, row: None })
    }

    fn in_row(self, index: usize) -> Self {
        match self {
            Self::Refused(refusal) => Self::Refused(Refusal { row: Some(index), ..refusal }),
            error => error,
        }
    }

    fn unreadable(column: &str, type_name: &str) -> Self {
        Self::Misconfigured(format!(
            "the result's column `{column}` has a value of the type {type_name} that has no form in JSON: cast it to text"
        ))
    }

    /// Returns the error for a single value that cannot be converted to JSON. Unlike an unsupported column type, that
    /// is a fault of the data, so the call is refused instead of waiting for an operator.
    fn unreadable_value(column: &str) -> Self {
        let problem = format!("a value in the result's column `{column:.64}` has no form in JSON: cast it to text");
        Self::refused("22000", problem)
    }

    /// Reclassifies an error from the table of receipts. A policy or trigger on that table is the operator's problem,
    /// and not a fault of the flow's values.
    fn of_receipts(self) -> Self {
        match self {
            Self::Refused(Refusal { code, .. }) => {
                Self::Misconfigured(format!("the table of receipts has refused a row (error {code})"))
            }
            error => error,
        }
    }

    /// Explains the error "the transaction is read-only". In a read, it means that the statement writes. In a write, it
    /// means that the server is no longer the primary, so it stays a connection error.
    fn in_mode(self, mode: Mode<'_>) -> Self {
        match (&self, mode) {
            (Self::Disconnected(error), Mode::Read) if matches!(error.code(), Some("25006" | "1792")) => {
                Self::refused("25006", "the statement writes: call it with `execute` instead of `query`")
            }
            _ => self,
        }
    }
}

/// What a statement has returned for one or more rows of parameters.
#[derive(Default)]
struct Output {
    /// JSON objects, separated by commas.
    rows: String,
    /// The number of rows that it has changed, or else returned.
    count: u64,
}

impl Output {
    /// Size of [`Self::to_json`] without any rows.
    const FRAME_BYTES: usize = 40;

    /// Adds a row, given the name and the JSON of each column, and takes its size from `budget`.
    ///
    /// JSON can be far longer than a value's binary form, so no column is converted once the budget is spent.
    fn push<'a>(
        &mut self,
        columns: impl Iterator<Item = Result<(&'a str, String), CallError>>,
        budget: &mut usize,
    ) -> Result<(), CallError> {
        let start = self.rows.len();
        self.rows.push_str(if start == 0 { "{" } else { ",{" });
        let mut names = HashSet::new();
        for column in columns {
            let (name, json) = column?;
            if self.rows.len() - start + json.len() > *budget {
                return Err(CallError::TooLarge);
            }
            let separator = if names.is_empty() { "" } else { "," };
            if !names.insert(name) {
                return Err(CallError::Misconfigured(format!(
                    "the result has two columns `{name:.64}`: rename one with AS"
                )));
            }
            self.rows.extend([separator, &values::quote(name), ":", &json]);
        }
        self.rows.push('}');
        *budget = budget.checked_sub(self.rows.len() - start).ok_or(CallError::TooLarge)?;
        Ok(())
    }

    /// Returns a call's result. `duplicates` are the indexes of the rows that were skipped for their business keys.
    fn to_json(&self, duplicates: &[usize]) -> String {
        let mut json = format!(r#"{{"rows":[{}],"count":{}"#, self.rows, self.count);
        if !duplicates.is_empty() {
            json.extend([r#","duplicates":"#, &serde_json::Value::from(duplicates).to_string()]);
        }
        json.push('}');
        json
    }
}

/// The operations that differ between PostgreSQL and the MySQL family.
trait Driver {
    /// What the server has said about a statement.
    type Prepared;

    const FAMILY: Family;

    /// Executes statements that have no parameters.
    async fn script(&mut self, sql: &str) -> Result<(), CallError>;

    /// Like [`Self::script`], and returns the rows as text, in which NULL is empty.
    async fn select(&mut self, sql: &str) -> Result<Vec<Vec<String>>, CallError>;

    async fn begin(&mut self, call: &Call<'_>) -> Result<(), CallError>;

    /// Returns the qualified name of the table of receipts.
    fn receipts_table(&self) -> String;

    /// Creates the table of receipts and its schema, so that only the login role has access to them.
    async fn create_receipts(&mut self) -> Result<(), CallError>;

    /// Returns a statement that inserts a destination's *mark*, unless it exists. The mark is a permanent row in the
    /// table of receipts, whose absence shows that the table has been emptied. `hex` is its ID.
    fn insert_mark(&self, hex: &str) -> String;

    /// Locks the receipts with these sorted IDs, inserting those that are missing. Returns their rows, and those of
    /// `marks`.
    async fn lock_receipts(
        &mut self,
        ids: &[ReceiptId],
        expire_at: Timestamp,
        marks: &[ReceiptId],
    ) -> Result<Vec<StoredReceipt>, CallError>;

    /// Returns the other roles that can reach the receipts, and the publications (of logical replication) that include
    /// them, as far as the server reveals those. Such a role could delete a receipt, and so make a write apply twice.
    async fn exposure(&mut self) -> Result<Vec<ReceiptProblem>, CallError>;

    /// Has the server parse the statement.
    async fn prepare(&mut self, statement: &Statement) -> Result<Self::Prepared, CallError>;

    /// Refuses a statement that can write to a table without transactions. A transaction must be open.
    async fn check_transactional(&mut self, statement: &Statement) -> Result<(), CallError>;

    /// Returns the type of the parameter `name`, unless only the server understands its values.
    fn parameter_type(statement: &Statement, prepared: &Self::Prepared, name: &str) -> Option<ValueType>;

    /// Executes the statement for each of `rows`, in order.
    async fn run(
        &mut self,
        statement: &Statement,
        prepared: &Self::Prepared,
        rows: &[&Row],
        budget: usize,
    ) -> Result<Vec<Output>, CallError>;

    /// Rolls back, whatever state the connection is in. Returns `true` if the server has confirmed that it has stopped.
    async fn end(&mut self) -> bool;

    /// Returns a request to stop whatever this session is executing, which goes over a connection of its own.
    fn interrupter(&self) -> Interrupter;

    /// Gives the new receipts their results, and commits.
    async fn commit(&mut self, receipts: &[StoredReceipt]) -> Result<(), CallError>;

    /// Purges up to [`PURGED_RECEIPTS_MAX`] receipts of calls, and as many of business keys. Returns the larger of the
    /// two numbers. They must have expired both at `now` and by the server's clock, so that one wrong clock cannot
    /// remove them early.
    async fn purge(&mut self, now: Timestamp) -> Result<u64, CallError>;
}

/// Stops the statement that another session is executing.
enum Interrupter {
    Postgres(Box<postgres::Interrupter>),
    MySql(Box<mysql::Interrupter>),
}

impl Interrupter {
    async fn send(&self) {
        let sent = match self {
            Self::Postgres(interrupter) => interrupter.send().await,
            Self::MySql(interrupter) => interrupter.send().await,
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "failed to interrupt a statement");
        }
    }
}

/// A connection to a destination's database. It must be [abandoned](Self::abandon) if a call is cancelled.
pub struct Session {
    server: Server,
    meter: Meter,
    /// Whether the table of receipts is known to exist.
    has_receipts: bool,
    /// Whether the table of [`format_0`] exists, if that is known.
    has_format_0: Option<bool>,
    /// Whether the connection works and has no open transaction. Each operation clears this first, so that a
    /// cancellation leaves it `false`.
    is_idle: bool,
    /// Whether the server may still be executing a statement of this session.
    may_be_running: bool,
}

enum Server {
    Postgres(Box<postgres::Postgres>),
    MySql(Box<mysql::MySql>),
}

/// Evaluates an expression with the [`Driver`] of a session, whichever type that has.
macro_rules! with_driver {
    ($session:expr, $driver:ident => $body:expr) => {
        match &mut $session.server {
            Server::Postgres($driver) => $body,
            Server::MySql($driver) => $body,
        }
    };
}

impl Session {
    /// Returns `true` if another call can use the session.
    pub fn is_idle(&self) -> bool {
        self.is_idle && !self.meter.is_worn_out()
    }

    /// Returns `true` if the server may still be executing a call that has failed or was cancelled.
    pub fn may_be_running(&self) -> bool {
        self.may_be_running
    }

    /// Rolls back and closes a session that is not idle. Returns once the server has stopped executing its statement.
    /// If the server has vanished, this never returns, so the caller needs a timeout.
    ///
    /// Closing the socket is not enough, because a server notices that only when it has a result to send.
    pub async fn abandon(mut self) {
        let interrupter = with_driver!(self, driver => driver.interrupter());
        let may_be_running = self.may_be_running;
        // This owns the session, whose socket is therefore closed when it completes.
        let mut end = Box::pin(async move {
            let mut session = self;
            with_driver!(session, driver => driver.end().await)
        });
        let mut delay = INTERRUPT_DELAY;
        // An interrupt that arrives between two statements has no effect, so it is repeated.
        let has_stopped = loop {
            match timeout_at(env::deadline(delay), &mut end).await {
                Ok(has_stopped) => break has_stopped,
                Err(_elapsed) => interrupter.send().await,
            }
            delay *= 2;
        };
        if may_be_running && !has_stopped {
            _ = timeout_at(env::deadline(LAST_INTERRUPT_TIMEOUT), interrupter.send()).await;
        }
    }

    /// Carries out a call, up to its commit.
    ///
    /// # Errors
    ///
    /// After any error, this attempt has changed nothing.
    pub async fn execute(&mut self, call: &Call<'_>) -> Result<Executed, CallError> {
        self.is_idle = false;
        self.meter.allow(0);
        let mut call = *call;
        if let Mode::ExactlyOnce(terms) = &mut call.mode {
            self.ensure_receipts().await?;
            if terms.format_0_until.is_some() && !self.has_format_0().await? {
                terms.format_0_until = None;
            }
            // The mark is inserted only now. If it is missing later, receipts have been lost, and calls must fail
            // instead of applying a write twice.
            if terms.is_first_use {
                let insert = with_driver!(self, driver => receipts::mark_statement(&**driver, terms.destination));
                with_driver!(self, driver => driver.script(&insert).await).map_err(CallError::of_receipts)?;
            }
        }
        with_driver!(self, driver => driver.begin(&call).await)?;
        self.may_be_running = true;
        let result = with_driver!(self, driver => transact(&mut **driver, &self.meter, &call).await);
        let result = result.map_err(|error| error.in_mode(call.mode));
        if matches!(result, Err(CallError::Misconfigured(_))) {
            // A table may have been dropped.
            self.has_receipts = false;
            self.has_format_0 = None;
        }
        // Rolls back unless a commit is to follow. After `TooLarge`, the rest of the result would have to be read
        // first, so that session is abandoned instead.
        if !matches!(result, Ok(Executed::Uncommitted(_)) | Err(CallError::Disconnected(_) | CallError::TooLarge)) {
            self.is_idle = with_driver!(self, driver => driver.script("ROLLBACK").await).is_ok();
        }
        // An error with a code is the server's own, and ends the statement.
        if self.is_idle || matches!(&result, Err(CallError::Disconnected(error)) if error.code().is_some()) {
            self.may_be_running = false;
        }
        // This session might never see the `GRANT`, so it is not reused.
        if matches!(result, Err(CallError::Denied(_))) {
            self.is_idle = false;
        }
        result
    }

    /// Commits a write, and returns its result.
    ///
    /// # Errors
    ///
    /// After [`CallError::Disconnected`] and [`CallError::Other`], the write may have been applied.
    pub async fn commit(&mut self, write: Uncommitted) -> Result<String, CallError> {
        self.meter.allow(0);
        if let Err(error) = with_driver!(self, driver => driver.commit(&write.receipts).await) {
            return Err(match write.only_row {
                Some(index) => error.in_row(index),
                None => error,
            });
        }
        self.may_be_running = false;
        self.is_idle = true;
        Ok(write.result)
    }

    /// Has the server parse a statement without executing it.
    ///
    /// # Errors
    ///
    /// [`CallError::Misconfigured`] or [`CallError::Denied`] has the server's objection.
    pub async fn check(&mut self, statement: &Statement) -> Result<(), CallError> {
        self.meter.allow(0);
        // A pooler passes on here why it cannot reach its server, with any code. That says nothing about the statement.
        if let Err(error) = with_driver!(self, driver => driver.script("BEGIN").await) {
            return Err(CallError::Disconnected(SqlError::new(Class::Disconnected, error.to_string())));
        }
        let mut checked = with_driver!(self, driver => prepare(&mut **driver, statement).await.map(drop));
        if checked.is_ok() {
            checked = with_driver!(self, driver => driver.check_transactional(statement).await);
        }
        checked.and(with_driver!(self, driver => driver.script("ROLLBACK").await))
    }

    /// Creates the table of receipts, unless it exists.
    ///
    /// # Errors
    ///
    /// [`CallError::Misconfigured`] if the account may not.
    pub async fn ensure_receipts(&mut self) -> Result<(), CallError> {
        if !self.has_receipts {
            self.meter.allow(0);
            with_driver!(self, driver => receipts::ensure_table(&mut **driver).await)?;
            self.has_receipts = true;
        }
        Ok(())
    }

    async fn has_format_0(&mut self) -> Result<bool, CallError> {
        let exists = match self.has_format_0 {
            Some(exists) => exists,
            None => with_driver!(self, driver => format_0::exists(&mut **driver).await)?,
        };
        Ok(*self.has_format_0.insert(exists))
    }

    /// Returns what endangers the receipts. `used` is the destination if it has had receipts before, in which case its
    /// mark must exist.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn inspect_receipts(&mut self, used: Option<&DestinationName>) -> Result<Vec<ReceiptProblem>, CallError> {
        self.is_idle = false;
        // The table may have been dropped since this session has last seen it.
        self.has_receipts = false;
        self.has_format_0 = None;
        self.ensure_receipts().await?;
        self.meter.allow(0);
        let problems = with_driver!(self, driver => receipts::inspect(&mut **driver, used).await)?;
        self.is_idle = true;
        Ok(problems)
    }

    /// Deletes a page of expired receipts. Returns `true` if more may remain. See [`ReceiptTerms::format_0_until`].
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge_receipts(
        &mut self,
        now: Timestamp,
        format_0_until: Option<Timestamp>,
    ) -> Result<bool, CallError> {
        self.is_idle = false;
        self.ensure_receipts().await?;
        self.meter.allow(0);
        let mut has_more = with_driver!(self, driver => driver.purge(now).await)? == PURGED_RECEIPTS_MAX;
        if format_0_until.is_some() && self.has_format_0().await? {
            has_more |= with_driver!(self, driver => format_0::purge(&mut **driver, now).await)?;
        }
        self.is_idle = true;
        Ok(has_more)
    }
}

/// Has the server parse a statement. Also returns the type of each parameter in its business key.
async fn prepare<D: Driver>(driver: &mut D, statement: &Statement) -> Result<(D::Prepared, Vec<ValueType>), CallError> {
    let prepared = match driver.prepare(statement).await {
        // No value has been sent, so it is a literal of the statement that is wrong.
        Err(CallError::Refused(refusal)) => return Err(CallError::Misconfigured(refusal.message)),
        result => result?,
    };
    let mut key_types = Vec::new();
    for name in &statement.key {
        match D::parameter_type(statement, &prepared, name) {
            None | Some(ValueType::Float | ValueType::Json) => {
                return Err(CallError::Misconfigured(format!(
                    "`:{name}` cannot be in a business key, because the host cannot tell which values of its type are \
                     equal: use text, a UUID, an integer, a decimal or a time"
                )));
            }
            Some(kind) => key_types.push(kind),
        }
    }
    Ok((prepared, key_types))
}

/// Carries out a call in an open transaction.
async fn transact(driver: &mut impl Driver, meter: &Meter, call: &Call<'_>) -> Result<Executed, CallError> {
    meter.allow(call.bytes_max);
    // The receipt comes before any check of the values, because the statement may have changed since it was applied.
    let mut own = None;
    if let Mode::ExactlyOnce(terms) = &call.mode {
        let receipt = own.insert(WriteReceipt::of_call(call.tenant, terms.key));
        for stored in receipts::lock(driver, terms, &[receipt.id]).await? {
            if let Some(result) = receipt.result(&stored)? {
                return Ok(Executed::Done(result));
            }
        }
        if terms.format_0_until.is_some()
            && let Some(result) = format_0::call_result(driver, call.tenant, terms.key).await?
        {
            return Ok(Executed::Done(result));
        }
    }
    // `TooLarge` tells the flow that the call has not been applied. That is known only now that there is no earlier
    // receipt, so an exceeded meter is not reported as `TooLarge` above.
    apply(driver, call, own).await.map_err(|error| if meter.is_exceeded() { CallError::TooLarge } else { error })
}

/// Executes the rows of a call whose `own` receipt is new.
async fn apply(driver: &mut impl Driver, call: &Call<'_>, own: Option<WriteReceipt>) -> Result<Executed, CallError> {
    let rows = values::parse_rows(call)?;
    let (prepared, key_types) = prepare(driver, call.statement).await?;
    // A table can lose its transactions at any time, so this precedes every write.
    if !matches!(call.mode, Mode::Read) {
        driver.check_transactional(call.statement).await?;
    }
    let BusinessKeys { keys, mut outputs, repeats, mut receipts } =
        lock_business_keys(driver, call, &key_types, &rows).await?;
    let mut duplicates = Vec::from_iter(outputs.keys().chain(repeats.keys()).copied());
    duplicates.sort_unstable();
    let new_rows = Vec::from_iter(rows.iter().filter(|row| duplicates.binary_search(&row.index).is_err()));
    let budget = call.bytes_max.saturating_sub(Output::FRAME_BYTES);
    let new_outputs = driver.run(call.statement, &prepared, &new_rows, budget).await?;
    let only_row = if let [row] = new_rows[..] { Some(row.index) } else { None };
    for (row, output) in new_rows.iter().zip(new_outputs) {
        if call.statement.must_change && output.count == 0 {
            let reason = "it has changed no row: replay the run once that row exists, or set `must_change = false`";
            return Err(CallError::refused(NO_DATA, reason).in_row(row.index));
        }
        receipts.extend(keys.get(row.index).map(|key| key.with_output(&output)));
        outputs.insert(row.index, output);
    }
    let mut count = 0_u64;
    let mut parts = Vec::new();
    for row in &rows {
        if let Some(output) = outputs.get(repeats.get(&row.index).unwrap_or(&row.index)) {
            count = count.saturating_add(output.count);
            if !output.rows.is_empty() {
                parts.push(output.rows.as_str());
            }
        }
    }
    // A repeated key multiplies its output, so the size is checked before anything is copied.
    if parts.iter().copied().map(str::len).fold(0, usize::saturating_add) > call.bytes_max {
        return Err(CallError::TooLarge);
    }
    let result = Output { rows: parts.join(","), count }.to_json(&duplicates);
    if result.len() > call.bytes_max {
        return Err(CallError::TooLarge);
    }
    receipts.extend(own.map(|receipt| receipt.with_result(&result)));
    Ok(match call.mode {
        Mode::Read => Executed::Done(result),
        Mode::AtLeastOnce | Mode::ExactlyOnce(_) => Executed::Uncommitted(Uncommitted { result, receipts, only_row }),
    })
}

/// The locked business keys of a call. All fields are empty if it is a read, or if its statement has no business key.
#[derive(Default)]
struct BusinessKeys {
    /// The receipt of each row.
    keys: Vec<WriteReceipt>,
    /// The outputs of the rows that an earlier call has applied, by the index of the first row with each key.
    outputs: BTreeMap<usize, Output>,
    /// Maps the index of each row that repeats a key within this call to that of the first row with the key.
    repeats: BTreeMap<usize, usize>,
    /// The new receipts of the keys that were spent under another name of the destination, or under [`format_0`].
    receipts: Vec<StoredReceipt>,
}

/// Locks the receipt of each row's business key, and finds the rows that have been applied before.
async fn lock_business_keys(
    driver: &mut impl Driver,
    call: &Call<'_>,
    key_types: &[ValueType],
    rows: &[Row],
) -> Result<BusinessKeys, CallError> {
    // A key's receipt derives from its scope, which names what the key identifies, and from the tenant's creation time,
    // so that a later tenant of the same name does not inherit it.
    let (scope, terms, created_at) = match (&call.statement.key_scope, &call.mode) {
        (None, _) | (_, Mode::Read) => return Ok(BusinessKeys::default()),
        (Some(scope), Mode::ExactlyOnce(terms @ ReceiptTerms { tenant_created_at: Some(created_at), .. })) => {
            (scope, terms, *created_at)
        }
        (Some(_), Mode::AtLeastOnce | Mode::ExactlyOnce(_)) => {
            return Err(CallError::Misconfigured("its `key` needs receipts: raise `receipt_days`".to_owned()));
        }
    };
    let owner = call.connection.map_or(StorageScope::Tenant, StorageScope::of_keys);
    let scope = &receipts::owned_scope(scope, &owner);
    let mut keys = Vec::new();
    let mut indexes: HashMap<ReceiptId, usize> = HashMap::new();
    let mut repeats = BTreeMap::new();
    let mut distinct = Vec::new();
    for row in rows {
        let values = row.business_key(&call.statement.key, key_types)?;
        let key = WriteReceipt::of_key(terms.destination, call.tenant, created_at, scope, &values);
        let first = *indexes.entry(key.id).or_insert(row.index);
        if first == row.index {
            distinct.push((first, values));
        } else {
            repeats.insert(row.index, first);
        }
        keys.push(key);
    }
    // The receipts under other names are locked too, because a run of another generation may be using those names.
    let mut others = HashMap::new();
    for name in receipts::other_names(driver, terms).await? {
        for (index, values) in &distinct {
            let key = WriteReceipt::of_key(name, call.tenant, created_at, scope, values);
            others.insert(key.id, (*index, key));
        }
    }
    // Calls that lock in the same order cannot deadlock. PostgreSQL refuses an upsert that has an ID twice.
    let mut ids = Vec::from_iter(keys.iter().map(|key| key.id).chain(others.keys().copied()));
    ids.sort_unstable();
    ids.dedup();
    let mut outputs = BTreeMap::new();
    let mut spent = BTreeMap::new();
    for stored in receipts::lock(driver, terms, &ids).await? {
        if let Some(&index) = indexes.get(stored.id.as_slice()) {
            outputs.extend(keys[index].output(&stored)?.map(|output| (index, output)));
        } else if let Some((index, key)) = others.get(stored.id.as_slice()) {
            spent.extend(key.output(&stored)?.map(|output| (*index, output)));
        }
    }
    spent.retain(|index, _| !outputs.contains_key(index));
    // A tenant that was created after the conversion does not inherit the keys of an earlier one of its name.
    if owner == StorageScope::Tenant && terms.format_0_until.is_some_and(|until| created_at <= until) {
        distinct.retain(|(index, _)| !outputs.contains_key(index) && !spent.contains_key(index));
        spent.extend(format_0::spent_keys(driver, call, &distinct).await?);
    }
    let receipts = Vec::from_iter(spent.iter().map(|(index, output)| keys[*index].with_output(output)));
    outputs.extend(spent);
    Ok(BusinessKeys { keys, outputs, repeats, receipts })
}
