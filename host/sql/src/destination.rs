//! Calls a pack's statements in another application's database (DST-1 to DST-7). The publisher's SQL adapter owns
//! the connections, the retries and the deadline.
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
//! rollback, and then knows its outcome. A receipt without a result is never committed.

mod address;
mod coercion;
mod mysql;
mod postgres;
mod postgres_types;
mod refusal;
mod statement;
mod values;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use forebay_core::model::failure::truncate_message;
use forebay_core::model::names::TenantName;
use forebay_core::model::sql::ValueType;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use serde_json::value::RawValue;
use tokio::time::timeout_at;

pub use self::address::{Account, ConnectError, ServerAddress};
pub use self::refusal::Refusal;
pub use self::statement::{Family, InvalidStatement, Statement};
use self::values::Row;
use crate::SqlError;
use crate::meter::Meter;

/// Number of expired receipts that one statement deletes.
const PURGED_RECEIPTS_MAX: u64 = 1_000;

/// Time before an abandoned statement is interrupted. Usually the server's own timeout has ended it by then.
const INTERRUPT_DELAY: Duration = Duration::from_millis(250);
/// Time allowed for interrupting a statement whose connection has failed. Often its server is gone too.
const LAST_INTERRUPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A digest of a tenant and an idempotency key, or of a tenant, a statement and a business key.
type ReceiptId = [u8; 32];

/// A flow's call of a statement.
pub struct Call<'a> {
    /// What to execute.
    pub statement: &'a Statement,
    /// The value of `:tenant`.
    pub tenant: &'a TenantName,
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
    /// It writes unless `key` has a receipt.
    ExactlyOnce {
        /// The step's idempotency key.
        key: &'a str,
        /// When the receipts may be deleted.
        expire_at: Timestamp,
    },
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
    receipts: Vec<(ReceiptId, String)>,
}

/// Why a call has not been applied. Only [`Self::Disconnected`] or [`Self::Other`] from a commit leaves that open.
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

    /// Returns the error for one value of a column whose other values can be read, so that waiting would not help.
    fn unreadable_value(column: &str) -> Self {
        let problem = format!("a value in the result's column `{column:.64}` has no form in JSON: cast it to text");
        Self::refused("22000", problem)
    }

    /// Explains a refused write. In a transaction that may write, it means that the server is no longer the primary.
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

    fn to_json(&self) -> String {
        format!(r#"{{"rows":[{}],"count":{}}}"#, self.rows, self.count)
    }

    fn from_json(json: &str) -> Option<Self> {
        let members: HashMap<&str, &RawValue> = serde_json::from_str(json).ok()?;
        let rows: Vec<&RawValue> = serde_json::from_str(members.get("rows")?.get()).ok()?;
        Some(Self {
            rows: Vec::from_iter(rows.iter().map(|row| row.get())).join(","),
            count: members.get("count")?.get().parse().ok()?,
        })
    }
}

/// What differs between the families of servers.
trait Driver {
    /// What the server has said about a statement.
    type Prepared;

    /// Creates the table of receipts. It is called only if `SELECT` does not find that, so it needs no privilege otherwise.
    const CREATE_RECEIPTS: &str;

    /// Executes statements that have no parameters.
    async fn script(&mut self, sql: &str) -> Result<(), CallError>;

    async fn begin(&mut self, call: &Call<'_>) -> Result<(), CallError>;

    /// Locks the receipts with these sorted IDs, inserting those that are missing. Returns the results of the others.
    async fn lock_receipts(&mut self, ids: &[ReceiptId], expire_at: Timestamp) -> Result<Receipts, CallError>;

    /// Has the server parse the statement.
    async fn prepare(&mut self, statement: &Statement) -> Result<Self::Prepared, CallError>;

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
    async fn commit(&mut self, receipts: &[(ReceiptId, String)]) -> Result<(), CallError>;

    /// Deletes up to [`PURGED_RECEIPTS_MAX`] receipts that have expired both at `now` and by the server's clock.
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

/// The results of committed receipts, by ID.
type Receipts = HashMap<Vec<u8>, String>;

/// A connection to a destination's database. It must be [abandoned](Self::abandon) if a call is cancelled.
pub struct Session {
    server: Server,
    meter: Meter,
    has_receipts: bool,
    /// Whether it works, and has no open transaction.
    is_idle: bool,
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

    /// Rolls back and closes a session that is not idle. Returns when the server has stopped working for it, which is
    /// never if that has vanished.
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
        // A request that arrives between two statements has no effect, so it is repeated.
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
        if matches!(call.mode, Mode::ExactlyOnce { .. }) {
            self.ensure_receipts().await?;
        }
        self.meter.allow(0);
        with_driver!(self, driver => driver.begin(call).await)?;
        self.may_be_running = true;
        let result = with_driver!(self, driver => transact(&mut **driver, &self.meter, call).await);
        let result = result.map_err(|error| error.in_mode(call.mode));
        // The rest of a large result would have to be read first, so that session is abandoned instead.
        if !matches!(result, Ok(Executed::Uncommitted(_)) | Err(CallError::Disconnected(_) | CallError::TooLarge)) {
            self.is_idle = with_driver!(self, driver => driver.script("ROLLBACK").await).is_ok();
        }
        // An error with a code is the server's own, and ends the statement.
        if self.is_idle || matches!(&result, Err(CallError::Disconnected(error)) if error.code().is_some()) {
            self.may_be_running = false;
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
        with_driver!(self, driver => driver.commit(&write.receipts).await)?;
        self.may_be_running = false;
        self.is_idle = true;
        Ok(write.result)
    }

    /// Has the server parse a statement without executing it.
    ///
    /// # Errors
    ///
    /// [`CallError::Misconfigured`] has the server's objection.
    pub async fn check(&mut self, statement: &Statement) -> Result<(), CallError> {
        self.meter.allow(0);
        with_driver!(self, driver => driver.script("BEGIN").await)?;
        let checked = with_driver!(self, driver => prepare(&mut **driver, statement).await.map(drop));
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
            with_driver!(self, driver => create_receipts(&mut **driver).await)?;
            self.has_receipts = true;
        }
        Ok(())
    }

    /// Deletes a page of expired receipts. Returns `true` if more may remain.
    ///
    /// # Errors
    ///
    /// Fails if the database does.
    pub async fn purge_receipts(&mut self, now: Timestamp) -> Result<bool, CallError> {
        self.is_idle = false;
        self.ensure_receipts().await?;
        self.meter.allow(0);
        let deleted = with_driver!(self, driver => driver.purge(now).await)?;
        self.is_idle = true;
        Ok(deleted == PURGED_RECEIPTS_MAX)
    }
}

async fn create_receipts<D: Driver>(driver: &mut D) -> Result<(), CallError> {
    const PROBE: &str = "SELECT id, expire_at, result FROM forebay_receipt WHERE 1 = 0";
    match driver.script(PROBE).await {
        Err(CallError::Misconfigured(_)) => {}
        result => return result,
    }
    // Another connection may be creating it too, so only the second look decides.
    let created = driver.script(D::CREATE_RECEIPTS).await;
    match driver.script(PROBE).await {
        Err(missing @ CallError::Misconfigured(_)) => Err(CallError::Misconfigured(format!(
            "cannot use the table `forebay_receipt` ({}): create it and grant access as docs/reference/sql.md shows, or \
             set `receipt_days=0` to make new writes at-least-once",
            created.err().unwrap_or(missing)
        ))),
        result => result,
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
    let mut call_id = None;
    if let Mode::ExactlyOnce { key, expire_at } = call.mode {
        let id = *call_id.insert(values::call_key(call.tenant, key));
        if let Some(result) = driver.lock_receipts(&[id], expire_at).await?.into_values().next() {
            return Ok(Executed::Done(result));
        }
    }
    // Only from here on is it known that no earlier attempt has applied the call, as `TooLarge` tells the flow.
    apply(driver, call, call_id).await.map_err(|error| if meter.is_exceeded() { CallError::TooLarge } else { error })
}

/// Executes the rows of a call that has no receipt yet.
async fn apply(driver: &mut impl Driver, call: &Call<'_>, call_id: Option<ReceiptId>) -> Result<Executed, CallError> {
    let rows = values::parse_rows(call)?;
    let (prepared, key_types) = prepare(driver, call.statement).await?;
    let (row_ids, mut outputs) = lock_business_keys(driver, call, &key_types, &rows).await?;
    let new_rows = Vec::from_iter(rows.iter().filter(|row| !outputs.contains_key(&row.index)));
    let budget = call.bytes_max.saturating_sub(Output::FRAME_BYTES);
    let new_outputs = driver.run(call.statement, &prepared, &new_rows, budget).await?;
    let mut receipts = Vec::new();
    for (row, output) in new_rows.iter().zip(new_outputs) {
        if let Some(id) = row_ids.get(row.index) {
            receipts.push((*id, output.to_json()));
        }
        outputs.insert(row.index, output);
    }
    let count = outputs.values().map(|output| output.count).fold(0, u64::saturating_add);
    let rows = Vec::from_iter(outputs.into_values().map(|output| output.rows).filter(|rows| !rows.is_empty()));
    let result = Output { rows: rows.join(","), count }.to_json();
    if result.len() > call.bytes_max {
        return Err(CallError::TooLarge);
    }
    receipts.extend(call_id.map(|id| (id, result.clone())));
    Ok(match call.mode {
        Mode::Read => Executed::Done(result),
        Mode::AtLeastOnce | Mode::ExactlyOnce { .. } => Executed::Uncommitted(Uncommitted { result, receipts }),
    })
}

/// Returns the ID of each row's receipt, if the statement has a business key, and the outputs of the rows that have been
/// applied before, by index.
async fn lock_business_keys(
    driver: &mut impl Driver,
    call: &Call<'_>,
    key_types: &[ValueType],
    rows: &[Row],
) -> Result<(Vec<ReceiptId>, BTreeMap<usize, Output>), CallError> {
    let Mode::ExactlyOnce { expire_at, .. } = call.mode else { return Ok(Default::default()) };
    if call.statement.key.is_empty() || rows.is_empty() {
        return Ok(Default::default());
    }
    let ids: Vec<ReceiptId> = rows.iter().map(|row| row.business_key(call, key_types)).collect::<Result<_, _>>()?;
    // Calls that lock in the same order cannot deadlock.
    let mut sorted = ids.clone();
    sorted.sort_unstable();
    if sorted.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(CallError::invalid("two rows have the same business key: remove one"));
    }
    let receipts = driver.lock_receipts(&sorted, expire_at).await?;
    let mut outputs = BTreeMap::new();
    for (index, id) in ids.iter().enumerate() {
        if let Some(result) = receipts.get(id.as_slice()) {
            let damaged = || CallError::Misconfigured("a row of `forebay_receipt` has been edited".to_owned());
            outputs.insert(index, Output::from_json(result).ok_or_else(damaged)?);
        }
    }
    Ok((ids, outputs))
}
