//! Finds the primary among the addresses of a database URL, and keeps all of the store's connections on it.
//!
//! Sessions get their connections from the [`Primary`]. Every new connection is inspected (see `node`), and refused
//! unless its server can be the primary. In a multi-primary cluster, it must also reach the writer node (see
//! `cluster`). The newest connection has the latest information on where the URL leads, so what it finds applies to all
//! others:
//!
//! | a new connection | the other connections |
//! |---|---|
//! | is accepted on another server | are closed, even during a request |
//! | is refused on the same server | are retired: closed as soon as they are between two requests |
//! | keeps reaching the wrong node of a cluster | are retired, so that the lease of the writer node can expire |
//! | fails in any other way | stay, because a full server or a DNS outage says nothing about them |
//!
//! Row locks do not span nodes, which is why there is one writer node. It holds a *lease* that every write renews, and
//! another node can take over only once that has expired.
//!
//! A store opens a connection every [`CHECK_INTERVAL`] only to see where the URL leads. In between, each request
//! includes a *guard* statement, which fails if the server has become read-only or a pooler has switched to another
//! server.
//!
//! A firewall or a proxy may stop forwarding on all open connections without closing them. When a transaction fails, each
//! connection that has been silent for `SILENCE` is therefore given up, instead of costing a timeout of its own. The
//! server does not notice that either, so the next connection ends the sessions that were left behind.
//!
//! Waiting for errors would not be enough: a connection that only reads gets none from a former primary, and neither
//! does a privileged user's write on a read-only MySQL server. Addresses are tried one at a time, starting with the
//! last primary, so that a stale server that is still writable cannot win against a slow primary.

use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_platform::env;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::cluster::{Claim, WRITER_LEASE};
use crate::driver::{Driver, Request};
use crate::error::{Class, SqlError};
use crate::node::Node;
use crate::query::Query;
use crate::request::Response;
use crate::url::{Address, DatabaseUrl};

/// Time between two calls of [`Primary::check`]. Less than half of `WRITER_LEASE`, which each call renews.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What a user of the MySQL family needs to run both hosts and migrations.
pub(crate) const MYSQL_PRIVILEGES: &str = "SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER, DROP, INDEX";

/// How long a connection waits for its node to become the writer node.
const WAIT_MAX: Duration = WRITER_LEASE.saturating_add(CHECK_INTERVAL);

/// Pause between two searches during that wait.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

/// Number of searches (passes over the URL's addresses) in a row after which the URL is taken to lead away from the
/// writer node. A single one could be the work of a load balancer.
const SEARCHES_BEFORE_RETIRING: u32 = 8;

/// Time without a response after which [`Primary::give_up_silent`] presumes a connection dead. It is no longer than the
/// shortest timeout of an attempt at a transaction.
const SILENCE: Duration = Duration::from_secs(2);

/// Time after which a server of the MySQL family ends a session that it has not heard from. Such a session is not used
/// again after half of that time.
pub(crate) const MYSQL_IDLE_MAX: Duration = Duration::from_secs(240);

/// Number of abandoned sessions that are remembered until the next connection.
const ABANDONED_MAX: usize = 256;

/// The primary of one URL, and the connections to it.
pub struct Primary {
    url: DatabaseUrl,
    state: Mutex<State>,
    /// Counts the servers that have been accepted. Changes only while `state` is locked.
    changes: watch::Sender<u64>,
    /// Connections that have been silent since before this time are presumed dead.
    cutoff: watch::Sender<Instant>,
    abandoned: Abandoned,
}

/// The [statements that terminate](Node::end) the sessions whose connections were dropped without an orderly close.
type Abandoned = Arc<Mutex<Vec<Query>>>;

#[derive(Default)]
struct State {
    /// The server on which a connection was last accepted.
    node: Option<Arc<Node>>,
    /// Every connection that has not been retired, and the server that it leads to.
    slots: Vec<(Weak<Mutex<Slot>>, Arc<Node>)>,
    /// Why the latest search failed.
    problem: Option<String>,
}

/// Where a connection is kept, so that it can be closed without the help of its owner, who may be idle.
enum Slot {
    /// The connection is between requests. The instant is when the server last answered.
    Idle(Driver, Instant),
    /// A request is running, or was cancelled.
    InUse,
    Closed,
}

/// An accepted connection.
pub(crate) struct Link {
    pub(crate) node: Arc<Node>,
    slot: Arc<Mutex<Slot>>,
    /// Changes once another server has been accepted.
    changes: watch::Receiver<u64>,
    cutoff: watch::Receiver<Instant>,
    /// When the server last answered.
    heard_at: Instant,
    /// Where to record the session on drop, so that it gets terminated. `None` after an orderly close.
    abandoned: Option<Abandoned>,
}

/// Why an address yielded no connection.
enum Failure {
    /// No server answered, or it rejected the login.
    Unreachable(String),
    /// The server accepted the login, but rejected a statement that inspects it or sets up the session.
    Incompatible(String),
    /// The server cannot be the primary.
    Refused(String),
    /// The server is not the primary now, but may be in a moment.
    Contested(String),
}

impl Primary {
    pub(crate) fn new(url: &DatabaseUrl) -> Arc<Self> {
        Arc::new(Self {
            url: url.clone(),
            state: Mutex::default(),
            changes: watch::Sender::new(0),
            cutoff: watch::Sender::new(env::instant()),
            abandoned: Arc::default(),
        })
    }

    /// Returns the URL that lists the servers.
    pub fn url(&self) -> &DatabaseUrl {
        &self.url
    }

    /// Closes every connection, at once if it is idle and otherwise after its current request.
    pub fn retire(&self) {
        self.state.lock().retire();
    }

    /// Gives up the connections that have been silent for a while, because another one has failed. Idle ones are
    /// closed. A read that is under way fails through `Link::given_up`, and is repeated. A write is left to time out,
    /// so as not to make its outcome unknown on a server that is only slow.
    pub fn give_up_silent(&self) {
        let Some(cutoff) = env::instant().checked_sub(SILENCE) else { return };
        for (slot, node) in &self.state.lock().slots {
            let Some(slot) = slot.upgrade() else { continue };
            let mut slot = slot.lock();
            if matches!(*slot, Slot::Idle(_, heard_at) if heard_at < cutoff) {
                *slot = Slot::Closed;
                remember(&self.abandoned, node);
            }
        }
        self.cutoff.send_replace(cutoff);
    }

    /// Makes the next connection treat its server as a new primary, so that a test needs no second server.
    #[cfg(feature = "test-util")]
    pub fn forget_server(&self) {
        self.state.lock().node = None;
    }

    /// Returns why no new connection can be opened, if the latest attempt failed.
    pub fn problem(&self) -> Option<String> {
        self.state.lock().problem.clone()
    }

    /// Opens a connection only to see where the URL leads. Returns `true` if it was accepted.
    pub async fn check(&self) -> bool {
        let Ok(link) = self.connect(&[]).await else { return false };
        link.close().await;
        true
    }

    /// Returns a number that changes whenever the primary does.
    pub fn changes(&self) -> u64 {
        *self.changes.borrow()
    }

    /// Connects to the primary and executes `setup`, unless the connection leads through a pooler.
    ///
    /// # Errors
    ///
    /// The class is [`Class::NotPrimary`] if some server answered, and [`Class::Unavailable`] otherwise.
    pub(crate) async fn connect(&self, setup: &[String]) -> Result<Link, SqlError> {
        let deadline = env::deadline(WAIT_MAX);
        let mut searches = 0;
        loop {
            let failures = match Box::pin(self.search(setup)).await {
                Ok(link) => return Ok(link),
                Err(failures) => failures,
            };
            let (class, problem) = summarize(&failures);
            self.state.lock().record_problem(&problem);
            // Another search is worthwhile only if some server may become the primary in a moment.
            let is_contested = failures.iter().any(|(_, failure)| matches!(failure, Failure::Contested(_)));
            if env::has_passed(deadline) || !is_contested {
                return Err(SqlError::new(class, problem));
            }
            searches += 1;
            // This host's open connections keep renewing the lease of the old writer node, so the node to which the URL
            // now leads could never take over.
            if searches == SEARCHES_BEFORE_RETIRING {
                self.retire();
            }
            env::sleep(SEARCH_PAUSE).await;
        }
    }

    /// Tries the addresses in order. Returns the first connection that is accepted, or what happened at each address.
    async fn search(&self, setup: &[String]) -> Result<Link, Vec<(String, Failure)>> {
        let limit = self.url.connect_timeout();
        let timed_out = || Failure::Unreachable("connection timed out".to_owned());
        let mut failures = Vec::new();
        for host in self.url.hosts() {
            let addresses = match timeout(limit, self.url.resolve(host)).await {
                Ok(Ok(addresses)) => addresses,
                Ok(Err(error)) => {
                    failures.push((self.url.describe(host), Failure::from(SqlError::from(error))));
                    continue;
                }
                Err(_elapsed) => {
                    failures.push((self.url.describe(host), timed_out()));
                    continue;
                }
            };
            for address in addresses {
                match timeout(limit, self.open(address, setup)).await.unwrap_or_else(|_| Err(timed_out())) {
                    Ok(link) => return Ok(link),
                    Err(failure) => failures.push((self.url.describe(address), failure)),
                }
            }
        }
        Err(failures)
    }

    /// Connects to `address`, and applies what it finds to the other connections, as the module's table describes.
    async fn open(&self, address: Address, setup: &[String]) -> Result<Link, Failure> {
        let changes = self.changes();
        let options = self.url.load_options(address).map_err(SqlError::from)?;
        let mut driver = Driver::connect(&options).await?;
        let node = Node::inspect(&mut driver).await.map_err(Failure::from_setup)?;
        if let Some(failure) = admit(&node, &mut driver, setup).await? {
            {
                let mut state = self.state.lock();
                if state.is_on(&node) {
                    state.retire();
                }
            }
            driver.close().await;
            return Err(failure);
        }
        let abandoned = std::mem::take(&mut *self.abandoned.lock());
        // Terminating abandoned sessions is best effort, because the role may lack the privilege. Only a lost
        // connection is an error.
        if !abandoned.is_empty()
            && let Err(error) = driver.modify(abandoned).await
            && error.class() == Class::Disconnected
        {
            return Err(error.into());
        }
        let mut state = self.state.lock();
        if !state.is_on(&node) {
            // A slow login on the former primary must not undo what a later one has found.
            if self.changes() != changes {
                return Err(Failure::Contested("the primary changed during the login".to_owned()));
            }
            if let Some(former) = &state.node {
                tracing::warn!(from = former.name, to = node.name, "the database primary has changed or restarted");
            }
            state.retire();
            self.changes.send_modify(|changes| *changes += 1);
        }
        if state.problem.take().is_some() && state.node.is_some() {
            tracing::info!(server = node.name, "connected to the database primary again");
        }
        // Later searches try this address first, so that a former primary that comes back does not draw them away.
        self.url.prefer(address);
        let node = Arc::new(node);
        let slot = Arc::new(Mutex::new(Slot::Idle(driver, env::instant())));
        state.node = Some(Arc::clone(&node));
        state.slots.retain(|(slot, _)| slot.strong_count() > 0);
        state.slots.push((Arc::downgrade(&slot), Arc::clone(&node)));
        Ok(Link {
            node,
            slot,
            changes: self.changes.subscribe(),
            cutoff: self.cutoff.subscribe(),
            heard_at: env::instant(),
            abandoned: Some(Arc::clone(&self.abandoned)),
        })
    }
}

/// Sets up a connection to `node`.
///
/// Returns `Ok(Some(_))` if the server must not be used, in which case the caller also retires the other connections to
/// it. An `Err` concerns only this connection.
async fn admit(node: &Node, driver: &mut Driver, setup: &[String]) -> Result<Option<Failure>, Failure> {
    if let Some(defect) = &node.defect {
        return Ok(Some(Failure::Refused(defect.clone())));
    }
    // Behind a pooler, the settings would stay with a session that other clients get.
    if !setup.is_empty() && !node.is_pooled() {
        let response = driver.send(Request::Script(setup.join(";"))).await;
        if let Some(error) = response.error {
            let statement = setup.get(response.outputs.len()).map_or("", String::as_str);
            return Err(Failure::from_setup(error.in_statement(statement)));
        }
    }
    let Some(member) = &node.member else { return Ok(None) };
    Ok(match member.claim(driver).await? {
        Claim::Granted => None,
        Claim::Denied(reason) => Some(Failure::Contested(reason)),
    })
}

impl State {
    fn is_on(&self, node: &Node) -> bool {
        self.node.as_ref().is_some_and(|current| current.id == node.id)
    }

    fn retire(&mut self) {
        self.slots.drain(..).filter_map(|(slot, _)| slot.upgrade()).for_each(|slot| *slot.lock() = Slot::Closed);
    }

    /// Records why a search has failed. Logs only the first of a series of failures, and only if a primary has been
    /// found before. Otherwise the host is starting, and the caller reports the error.
    fn record_problem(&mut self, problem: &str) {
        if self.problem.replace(problem.to_owned()).is_none() && self.node.is_some() {
            tracing::warn!(problem, "failed to connect to the database primary");
        }
    }
}

impl Link {
    /// Returns `true` if the connection can take a request.
    pub(crate) fn is_open(&self) -> bool {
        // Only the MySQL family ends idle sessions. It is recognized by having no `route`, which on PostgreSQL says
        // whether there is a pooler.
        let is_expiring = self.node.route.is_none() && self.heard_at.elapsed() > MYSQL_IDLE_MAX / 2;
        matches!(*self.slot.lock(), Slot::Idle(..)) && !is_expiring
    }

    /// Returns a future that completes if the connection is presumed dead before the server answers again.
    pub(crate) fn given_up(&self) -> impl Future<Output = SqlError> + use<> {
        let mut cutoff = self.cutoff.clone();
        let heard_at = self.heard_at;
        async move {
            if cutoff.wait_for(|cutoff| *cutoff > heard_at).await.is_err() {
                std::future::pending::<()>().await;
            }
            SqlError::new(Class::Disconnected, "the connection is silent, and another one has failed")
        }
    }

    /// Sends one request. An `Err` means that nothing was sent. Cancelling the request closes the connection.
    pub(crate) async fn send(&mut self, request: Request<'_>) -> Result<Response, SqlError> {
        let mut driver = self.take()?;
        let response = tokio::select! {
            biased;
            response = driver.send(request) => response,
            Ok(()) = self.changes.changed() => Response::failed(primary_changed()),
        };
        if response.error.as_ref().map(SqlError::class) != Some(Class::Disconnected) {
            self.heard_at = env::instant();
            self.put_back(driver);
        }
        Ok(response)
    }

    /// Waits for another host's `NOTIFY` and returns its payload, or `None` if `interruption` completes first.
    pub(crate) async fn notification(
        &mut self,
        interruption: impl Future<Output = ()>,
    ) -> Result<Option<String>, SqlError> {
        let mut driver = self.take()?;
        let payload = tokio::select! {
            payload = driver.notification() => Some(payload?),
            () = interruption => None,
            error = self.given_up() => return Err(error),
            Ok(()) = self.changes.changed() => return Err(primary_changed()),
        };
        self.put_back(driver);
        Ok(payload)
    }

    /// Repeats the claim that a cluster's node is the writer node. Does nothing on other servers.
    pub(crate) async fn claim(&mut self) -> Result<(), SqlError> {
        let Some(member) = &self.node.member else { return Ok(()) };
        let mut driver = self.take()?;
        let claim = match member.claim(&mut driver).await {
            // Another host may have been inserting the first rows of the table that names the writer node.
            Err(error) if error.is_conflict() => member.claim(&mut driver).await?,
            claim => claim?,
        };
        if let Claim::Denied(reason) = claim {
            return Err(SqlError::new(Class::NotPrimary, reason));
        }
        self.put_back(driver);
        Ok(())
    }

    /// Drops the connection without an orderly close.
    pub(crate) fn abandon(&self) {
        *self.slot.lock() = Slot::Closed;
    }

    pub(crate) async fn close(mut self) {
        if let Ok(driver) = self.take() {
            self.abandoned = None;
            driver.close().await;
        }
    }

    /// Takes the driver for one request. If the request is cancelled, the driver is dropped and never put back.
    fn take(&self) -> Result<Driver, SqlError> {
        let mut slot = self.slot.lock();
        if let Slot::Idle(driver, _) = std::mem::replace(&mut *slot, Slot::InUse) {
            return Ok(driver);
        }
        Err(SqlError::new(Class::Disconnected, "the connection is closed"))
    }

    fn put_back(&self, driver: Driver) {
        let mut slot = self.slot.lock();
        // If the connection was retired during the request, the slot is `Closed` and the driver is dropped here.
        if matches!(*slot, Slot::InUse) {
            *slot = Slot::Idle(driver, self.heard_at);
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if let Some(abandoned) = &self.abandoned {
            remember(abandoned, &self.node);
        }
    }
}

/// Queues the statement that terminates the session of `node`, for the next new connection to execute.
fn remember(abandoned: &Abandoned, node: &Node) {
    let mut abandoned = abandoned.lock();
    if abandoned.len() < ABANDONED_MAX {
        abandoned.extend(node.end.clone());
    }
}

fn primary_changed() -> SqlError {
    SqlError::new(Class::Disconnected, "the primary has changed")
}

impl Failure {
    fn reason(&self) -> &str {
        let (Self::Unreachable(reason) | Self::Incompatible(reason) | Self::Refused(reason) | Self::Contested(reason)) =
            self;
        reason
    }

    /// Converts the error of a statement that follows a successful login.
    fn from_setup(error: SqlError) -> Self {
        // 1226 is the user's limit on queries per hour.
        let is_transient = matches!(error.class(), Class::Conflict | Class::Disconnected | Class::Unavailable)
            || error.code() == Some("1226");
        if is_transient { error.into() } else { Self::Incompatible(error.to_string()) }
    }
}

impl From<SqlError> for Failure {
    fn from(error: SqlError) -> Self {
        let message = error.message().to_owned();
        let advice = match error.code() {
            _ if error.is_conflict() => return Self::Contested(message),
            // The server is starting, recovering or shutting down, or a Galera node is not ready.
            Some("57P03" | "1047") => "; try again when it is ready",
            Some("53300" | "1040" | "1203" | "1226") => "; raise the server's connection limit",
            // The user has no privilege on the database, or lacks one on a cluster's table `cluster_writer`.
            Some("1044" | "1142") => {
                return Self::Unreachable(format!(
                    "{message}; check the user and database name in the URL, or as an administrator run GRANT \
                     {MYSQL_PRIVILEGES} ON <database>.* TO <user>"
                ));
            }
            Some("42501") if message.contains("for database") => {
                "; as an administrator, run GRANT CONNECT ON DATABASE <database> TO <user>"
            }
            Some("28000" | "28P01" | "3D000" | "1045" | "1049" | "1698" | "3159") => {
                "; check the user, password, database name and sslmode in the URL"
            }
            // A login also applies settings, which the server may refuse.
            Some(_) => "",
            None if error.class() == Class::MissingFile => "; check the file paths in the URL",
            None => crate::postgres::tls::advice(&message),
        };
        Self::Unreachable(message + advice)
    }
}

/// Describes a failed search.
fn summarize(failures: &[(String, Failure)]) -> (Class, String) {
    let details: Vec<_> =
        failures.iter().map(|(address, failure)| format!("{address}: {}", failure.reason())).collect();
    let details = details.join(" | ");
    if failures.iter().all(|(_, failure)| matches!(failure, Failure::Unreachable(_))) {
        return (Class::Unavailable, format!("the database server cannot be reached: {details}"));
    }
    if failures.iter().any(|(_, failure)| matches!(failure, Failure::Incompatible(_))) {
        return (Class::NotPrimary, format!("the database server refused to set up a session: {details}"));
    }
    let remedy = if failures.iter().any(|(_, failure)| matches!(failure, Failure::Contested(_))) {
        "if this lasts, give every host the same `database.url`, which lists all nodes of the cluster"
    } else {
        "point `database.url` at a server that accepts writes, or list all servers in it"
    };
    (Class::NotPrimary, format!("found no writable server ({details}): {remedy}"))
}
