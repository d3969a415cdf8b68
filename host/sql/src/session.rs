//! A [`Session`] is an owned connection to the primary database server. It tracks the state of the transaction, and
//! surrounds the caller's statements with its own: `BEGIN`, settings, and the checks that must precede a commit.
//!
//! A *request* is a list of statements that share a round trip, and a *lone request* is one that the caller sends
//! outside a transaction. A *search* is a query that was composed at run time from optional filters.
//!
//! A *pooler*, such as PgBouncer, may run each transaction on another backend connection. A *cluster* is Galera or
//! Group Replication, in which every MySQL node accepts writes. Row locks do not span nodes, so all hosts agree on one
//! *writer node*, which keeps that role by renewing a lease.
//!
//! Invariants:
//! - After an error in a transaction, only a rollback is sent. MySQL would otherwise commit later statements one by
//!   one, and PostgreSQL would report success for a `COMMIT` that rolls back.
//! - On PostgreSQL, no write is sent before its `BEGIN` has succeeded. The server goes on with a pipeline after an
//!   error, so the statements behind a cancelled `BEGIN` would commit one by one. Reads do travel with it.
//! - A connection whose request was cancelled is never used again.
//! - Every transaction, and every request outside one, fails unless it runs on the server that the connection was
//!   accepted on, and that server is writable. This costs no round trip.

use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use tokio::time::timeout;

use crate::cluster::{ClusterKind, FENCE_GUARD};
use crate::dialect::Engine;
use crate::driver::Request;
use crate::error::{Class, SqlError};
use crate::primary::{Link, Primary};
use crate::query;
use crate::request::{Command, CommitError, Output, REQUEST_BYTES_MAX, Response};

/// Time spent on requests after which PostgreSQL plans a session's statements again.
///
/// A plan that was chosen for an empty table would otherwise last until the table is analyzed. A bad plan uses this
/// time up quickly, whereas an idle host keeps its plans.
const REPLAN_AFTER: Duration = Duration::from_secs(1);

/// These two statements surround a search on PostgreSQL, so that it is planned for its actual values. A generic plan
/// would assume that a rare tenant or state is as common as any other, and scan the primary key for it.
const PLAN_FOR_VALUES: &str = "SELECT set_config('plan_cache_mode', 'force_custom_plan', true)";
const PLAN_ONCE: &str = "SELECT set_config('plan_cache_mode', 'force_generic_plan', true)";

/// Ends the transaction that a lone request forms on PostgreSQL. This synonym of `COMMIT` lets a proxy or a packet
/// trace tell such requests, which mostly read, from the caller's commits.
const END_LONE_REQUEST: &str = "END";

/// How a session is set up, and what it adds to the caller's statements.
pub(crate) struct SessionOptions {
    pub(crate) primary: Arc<Primary>,
    pub(crate) engine: Engine,
    /// Sent after connecting, unless a pooler may change PostgreSQL's backend between transactions.
    pub(crate) on_connect: Vec<String>,
    /// Takes the place of `on_connect` behind such a pooler, in every transaction.
    pub(crate) behind_pooler: Option<String>,
    /// The statements that start a transaction.
    pub(crate) on_begin: Vec<String>,
    /// The statements that precede a commit or a rollback.
    pub(crate) on_end: Vec<String>,
    /// Size of the largest request that the server accepts.
    pub(crate) packet_bytes: u64,
    /// Whether requests have no effects, and can be repeated if the connection turns out to be closed.
    pub(crate) repeatable: bool,
    /// Time after which a request is abandoned together with its connection.
    pub(crate) request_timeout: Duration,
}

impl SessionOptions {
    /// Returns options that keep the server's default settings.
    pub(crate) fn new(primary: Arc<Primary>) -> Self {
        let engine = primary.url().engine();
        let begin = if engine == Engine::Postgres { "BEGIN ISOLATION LEVEL READ COMMITTED" } else { "BEGIN" };
        Self {
            primary,
            engine,
            on_connect: Vec::new(),
            behind_pooler: None,
            on_begin: vec![begin.to_owned()],
            on_end: Vec::new(),
            packet_bytes: u64::MAX,
            repeatable: false,
            request_timeout: Duration::MAX,
        }
    }
}

/// State of the transaction on the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Open,
    Failed,
}

/// A connection to a database server.
pub struct Session {
    link: Link,
    options: Arc<SessionOptions>,
    state: State,
    /// Whether the next request starts a transaction.
    begins: bool,
    /// Whether the server refused a statement, as a former primary does after a failover.
    refused: bool,
    /// Time spent on requests since the plans were discarded.
    busy: Duration,
}

impl Session {
    pub(crate) async fn connect(options: Arc<SessionOptions>) -> Result<Self, SqlError> {
        let link = options.primary.connect(&options.on_connect).await?;
        Ok(Self { link, options, state: State::Idle, begins: false, refused: false, busy: Duration::ZERO })
    }

    /// Opens another session with the same options.
    pub(crate) async fn open_another(&mut self) -> Result<Self, SqlError> {
        Self::connect(Arc::clone(&self.options)).await
    }

    /// Returns the engine behind this session.
    pub fn engine(&self) -> Engine {
        self.options.engine
    }

    /// Closes the connection.
    pub async fn close(self) {
        self.link.close().await;
    }

    /// Returns `false` once the connection has failed or been retired, or a request was cancelled.
    pub fn is_open(&self) -> bool {
        self.link.is_open()
    }

    /// Returns `true` if the session can go back to a pool.
    pub(crate) fn is_reusable(&self) -> bool {
        self.is_open() && self.state == State::Idle && !self.begins && !self.refused
    }

    /// Returns the name of the server, if it is the writer node of a cluster.
    pub fn writer_node(&self) -> Option<&str> {
        self.link.node.member.as_ref().map(|_| self.link.node.name.as_str())
    }

    /// On a cluster, renews the lease of the writer node. Transactions do this by themselves.
    pub(crate) async fn claim_writer_node(&mut self) -> Result<(), SqlError> {
        self.link.claim().await
    }

    /// Starts a transaction with the next request. An unfinished one is rolled back.
    pub(crate) fn begin(&mut self) {
        self.begins = true;
    }

    pub(crate) async fn rollback(&mut self) -> Result<(), SqlError> {
        self.begins = false;
        if self.state != State::Idle {
            let statements: Vec<&str> = self.options.on_end.iter().map(String::as_str).chain(["ROLLBACK"]).collect();
            self.execute_raw(statements.join(";")).await?;
            self.state = State::Idle;
        }
        Ok(())
    }

    pub(crate) async fn execute_raw(&mut self, sql: String) -> Result<(), SqlError> {
        self.round_trip(Request::Script(sql)).await?.into_rows().map(drop)
    }

    /// Executes `commands`, of which the last may be a commit, and returns the output of each.
    pub(crate) async fn run(&mut self, mut commands: Vec<Command<'_>>) -> Result<Vec<Output>, CommitError> {
        // A new transaction first ends any unfinished one. `rollback` clears the flag, so it is set again.
        if self.begins {
            self.rollback().await.map_err(CommitError::BeforeCommit)?;
            self.begins = true;
        } else if commands.is_empty() {
            return Ok(Vec::new());
        }
        let options = Arc::clone(&self.options);
        let has_search = self.engine() == Engine::Postgres && commands.iter().any(Command::is_search);
        // On PostgreSQL, most lone requests are wrapped in a transaction too, although `state` stays `Idle`.
        let mut sends_begin = self.engine() == Engine::Postgres
            && self.state == State::Idle
            && (self.begins || !self.needs_no_transaction(&commands));
        let mut all = match self.state {
            State::Idle => {
                if self.begins {
                    self.begins = false;
                    self.state = State::Open;
                }
                self.prelude(&options, sends_begin)
            }
            State::Open => Vec::new(),
            State::Failed => {
                let message = "the transaction has failed and must be rolled back".to_owned();
                return Err(CommitError::BeforeCommit(SqlError::new(Class::Other, message)));
            }
        };
        // An *opening* query is the first read of a transaction. The guard becomes a condition of that, which saves a
        // statement.
        if let Some(Command::Opening { guard, .. }) = commands.first_mut()
            && let Some(Command::Guard(query)) = all.pop_if(|command| matches!(command, Command::Guard(_)))
        {
            *guard = Some(Box::new(query));
        }
        let mut prelude_len = all.len();
        let count = commands.len();
        all.extend(has_search.then_some(Command::Setup(PLAN_FOR_VALUES)));
        all.extend(commands);
        let commits = all.pop_if(|command| matches!(command, Command::Commit)).is_some();
        all.extend(has_search.then_some(Command::Setup(PLAN_ONCE)));
        if commits {
            self.push_commit(&mut all, &options);
        } else if sends_begin && self.state == State::Idle {
            all.push(Command::Setup(END_LONE_REQUEST));
        }
        let mut result = self.send_all(&all, sends_begin).await;
        // A lone read that has lost its connection or its primary is repeated once, on a new connection.
        if options.repeatable
            && self.state == State::Idle
            && matches!(&result, Err(CommitError::BeforeCommit(error))
                if matches!(error.class(), Class::Disconnected | Class::NotPrimary))
        {
            self.link = options.primary.connect(&options.on_connect).await.map_err(CommitError::BeforeCommit)?;
            let mut commands = all.split_off(prelude_len);
            // The new connection may lead through a pooler, where only a transaction keeps the guard and the reads on
            // one backend.
            if self.engine() == Engine::Postgres && !sends_begin {
                sends_begin = true;
                commands.push(Command::Setup(END_LONE_REQUEST));
            }
            all = self.prelude(&options, sends_begin);
            prelude_len = all.len();
            all.extend(commands);
            result = self.send_all(&all, sends_begin).await;
        }
        // A lone request may have failed before its end was sent, and its caller knows of no transaction to roll back.
        if sends_begin && self.state == State::Idle && result.is_err() && self.is_open() {
            self.state = State::Failed;
            if self.rollback().await.is_err() {
                self.link.abandon();
            }
        }
        self.state = match (&result, self.state) {
            (Err(_), State::Open) => State::Failed,
            (Ok(_), State::Open) if !commits => State::Open,
            _ => State::Idle,
        };
        // The caller gets only the outputs of its own commands.
        Ok(result?.into_iter().skip(prelude_len + usize::from(has_search)).take(count).collect())
    }

    /// Returns `true` if PostgreSQL can execute a lone request without a transaction around it. Only a transaction
    /// keeps a write from following a failed guard, keeps a pooler on one backend, and ends the settings of a search.
    fn needs_no_transaction(&self, commands: &[Command<'_>]) -> bool {
        let is_plain_read =
            |command: &Command<'_>| !command.is_write() && !command.is_utility() && !command.is_search();
        self.options.repeatable && !self.link.node.is_pooled() && commands.iter().all(is_plain_read)
    }

    /// Returns `true` if the server is a Galera node, which needs extra statements in each transaction.
    ///
    /// Galera can roll a transaction back between two statements of a request without reporting it, and then runs the
    /// remaining ones. With `autocommit` off they cannot commit by themselves, and the loss of a savepoint reveals the
    /// rollback. `COMMIT` is a request of its own, because nothing could reveal a rollback just before it.
    fn is_galera(&self) -> bool {
        self.link.node.member.as_ref().is_some_and(|member| matches!(member.kind, ClusterKind::Galera { .. }))
    }

    fn guard(&self) -> Option<Command<'static>> {
        self.link.node.guard.clone().map(Command::Guard)
    }

    /// Returns the statements that precede the caller's, either in the first request of a transaction or in a lone
    /// request.
    fn prelude<'o>(&mut self, options: &'o SessionOptions, sends_begin: bool) -> Vec<Command<'o>> {
        let begins = self.state == State::Open;
        let mut prelude = Vec::new();
        if self.is_galera() {
            prelude.push(Command::Setup(if begins { "SET autocommit = 0" } else { "SET autocommit = 1" }));
        }
        if begins {
            prelude.extend(options.on_begin.iter().map(|sql| Command::Setup(sql)));
        } else if sends_begin {
            prelude.push(Command::Setup("BEGIN"));
        }
        if self.link.node.is_pooled() {
            prelude.extend(options.behind_pooler.as_deref().map(Command::Setup));
        }
        if self.engine() == Engine::Postgres && self.busy >= REPLAN_AFTER {
            self.busy = Duration::ZERO;
            prelude.push(Command::Setup("DISCARD PLANS"));
        }
        if begins && self.is_galera() {
            prelude.push(Command::Setup("SAVEPOINT intact"));
        }
        // PostgreSQL decides at the start of a transaction whether it may write. MySQL can become read-only during one,
        // so its guard is sent with the commit instead.
        if !begins || self.engine() == Engine::Postgres {
            prelude.extend(self.guard());
        }
        prelude
    }

    /// Appends the commit and the statements around it.
    fn push_commit<'o>(&self, commands: &mut Vec<Command<'o>>, options: &'o SessionOptions) {
        commands.extend(options.on_end.iter().map(|sql| Command::Setup(sql)));
        if self.engine() == Engine::Postgres || self.state != State::Open {
            return commands.push(Command::Commit);
        }
        commands.extend(self.guard());
        let Some(member) = &self.link.node.member else {
            // A privileged user's commit passes even if `read_only` was set after the first guard, and the next primary
            // may not receive it. The second guard turns that success into an unknown outcome.
            commands.push(Command::Commit);
            return commands.extend(self.guard());
        };
        // On a cluster, the commit must fail if hosts have moved to another node in the meantime. The *fence* updates a
        // row only if that still names this node as the writer node, and `FENCE_GUARD` fails if it has not.
        commands.extend(Command::from_queries(member.fence()));
        commands.push(Command::Guard(query!(FENCE_GUARD)));
        if self.is_galera() {
            commands.push(Command::Setup("RELEASE SAVEPOINT intact"));
        }
        commands.push(Command::Commit);
    }

    /// Sends `commands` in as few requests as their size allows. If they start with PostgreSQL's `BEGIN`, the first
    /// request ends before the first write.
    async fn send_all(&mut self, mut commands: &[Command<'_>], sends_begin: bool) -> Result<Vec<Output>, CommitError> {
        let mut first_write = if sends_begin { commands.iter().position(Command::is_write) } else { None };
        let mut outputs = Vec::with_capacity(commands.len());
        while !commands.is_empty() {
            let mut end = self.request_end(commands);
            if let Some(first_write) = first_write.take() {
                end = end.min(first_write);
            }
            // A request has at least one command, even if that alone exceeds the size limit.
            let (request, rest) = commands.split_at(end.max(1));
            let response = self.round_trip(Request::new(self.engine(), request)).await;
            let response = response.map_err(CommitError::BeforeCommit)?;
            outputs.extend(response.into_outputs(self.engine(), request).map_err(|error| self.react_to(error))?);
            commands = rest;
        }
        Ok(outputs)
    }

    /// Returns how many of `commands` can share the next request.
    fn request_end(&self, commands: &[Command<'_>]) -> usize {
        let mut bytes = 0;
        for (index, command) in commands.iter().enumerate() {
            if matches!(command, Command::Commit) {
                // Galera gets the commit in a request of its own. What follows a commit always stays in its request, so
                // that a failure there is not mistaken for a rollback.
                return if index > 0 && self.is_galera() { index } else { commands.len() };
            }
            bytes += command.encoded_size();
            if bytes > REQUEST_BYTES_MAX {
                return index;
            }
        }
        commands.len()
    }

    /// Drops the connection if its server is no longer the primary, and marks a conflict whose outcome is unknown.
    fn react_to(&self, error: CommitError) -> CommitError {
        let (CommitError::BeforeCommit(cause) | CommitError::DuringCommit(cause)) = &error;
        match (cause.class(), &error) {
            (Class::NotPrimary, _) => self.link.abandon(),
            // A node that is losing its cluster may report a conflict for a transaction that the others commit.
            (Class::Conflict, CommitError::DuringCommit(_)) if self.link.node.member.is_some() => {
                return CommitError::DuringCommit(SqlError::new(Class::Unavailable, cause.to_string()));
            }
            _ => {}
        }
        error
    }

    /// Sends one request. An `Err` means that it had no effect.
    async fn round_trip(&mut self, request: Request<'_>) -> Result<Response, SqlError> {
        // The server would respond to an oversized request by dropping the connection. That would fail all writes that
        // share this commit, instead of only the oversized one.
        if let Request::Script(sql) = &request
            && sql.len() as u64 + 1 >= self.options.packet_bytes
        {
            let message = format!("a request of {} bytes exceeds max_allowed_packet", sql.len());
            return Err(SqlError::new(Class::Unstorable, message));
        }
        let started_at = env::instant();
        self.options.primary.url().count_round_trip();
        let timed_out = |_| SqlError::new(Class::Unavailable, "the query timed out");
        // This completes if another connection fails while this one is silent, as when a firewall has dropped them all.
        // Only a request that can be repeated is abandoned then, because a write may still take effect.
        let given_up = self.link.given_up();
        let response = tokio::select! {
            biased;
            response = timeout(self.options.request_timeout, self.link.send(request)) => response.map_err(timed_out)??,
            error = given_up, if self.options.repeatable => return Err(error),
        };
        self.busy += started_at.elapsed();
        self.refused |= response.error.as_ref().is_some_and(SqlError::is_forbidden);
        Ok(response)
    }
}
