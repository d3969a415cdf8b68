//! The connections of one host to a SQL destination, which its tenants share.
//!
//! Nothing waits here. A call arrives with a [`ConnectionPermit`], which it was given before it left its queue. It
//! opens a connection only if none is idle, so the permits also bound the connections that are open.
//!
//! Each pool also has a background task that looks after the destination's receipts.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::health::Finding;
use forebay_core::model::destination::Destination;
use forebay_core::model::names::DestinationName;
use forebay_core::model::sql::SqlTarget;
use forebay_platform::env;
use forebay_platform::outbound::Counted;
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_sql::destination::{Account, CallError, ConnectError, ReceiptProblem, ServerAddress, Session};
use forebay_tenants::Tenants;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use super::SqlContext;
use crate::permits::ConnectionPermit;

/// Time after which a connection is no longer reused. It bounds how long a change in DNS goes unnoticed.
const LIFETIME: Duration = Duration::from_secs(60);
/// Interval at which receipts are inspected, and expired ones deleted. It is also the longest that this may take.
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);
/// Time allowed for deleting one page of expired receipts.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for an abandoned statement to end. After that the server is assumed to be gone, and keeping the permit
/// would only block calls to the server that replaces it.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(30);

/// Name of this module's findings.
const RECEIPTS_CHECK: &str = "receipts";

pub(super) struct Pool {
    pub(super) context: Arc<SqlContext>,
    pub(super) tenants: Tenants,
    pub(super) destination: Arc<Destination>,
    url: String,
    idle: Arc<IdleConnections>,
    failure_log: RateLimitedLog,
    /// The result of the last inspection.
    receipt_problems: Mutex<Vec<ReceiptProblem>>,
}

/// The part of a [`Pool`] that outlives a change of its destination.
type IdleConnections = Mutex<Vec<Pooled>>;

/// The pools that still exist.
#[derive(Default)]
pub(crate) struct Pools {
    /// Their idle connections, by destination, URL and limit.
    idle: Mutex<BTreeMap<PoolKey, Weak<IdleConnections>>>,
    /// The pool of each destination's latest definition.
    latest: Mutex<BTreeMap<DestinationName, Weak<Pool>>>,
}

type PoolKey = (DestinationName, String, u16);

impl Pools {
    /// Returns the problems of all destinations' receipts, for the host's health report.
    ///
    /// Lost receipts are a failure, and access by other database roles is a warning. Their table being published for
    /// replication may be intended, so that is only logged.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let pools = Vec::from_iter(self.latest.lock().values().filter_map(Weak::upgrade));
        let mut findings = Vec::new();
        for pool in pools {
            for problem in pool.receipt_problems.lock().iter() {
                let detail = format!("destination `{}`: {problem}", pool.destination.name);
                match problem {
                    ReceiptProblem::Lost(_) => findings.push(Finding::failure(RECEIPTS_CHECK, detail)),
                    ReceiptProblem::Reachable(_) => findings.push(Finding::warning(RECEIPTS_CHECK, detail)),
                    ReceiptProblem::Published(_) => {}
                }
            }
        }
        findings
    }
}

/// An open connection.
pub(super) struct Pooled {
    pub(super) session: Session,
    /// The login that it has used. It is not reused once the destination's credential has changed.
    account: Option<Account>,
    retire_at: Instant,
    /// Counts it among the host's open connections until it is dropped.
    channel: Counted,
}

impl Pool {
    pub(super) fn new(
        context: Arc<SqlContext>,
        tenants: Tenants,
        destination: Arc<Destination>,
        target: &SqlTarget,
    ) -> Self {
        Self {
            url: target.url.clone(),
            idle: Arc::default(),
            failure_log: RateLimitedLog::default(),
            receipt_problems: Mutex::default(),
            context,
            tenants,
            destination,
        }
    }

    /// Shares the connections of the destination's earlier definitions, whose calls may still be running. From now on it
    /// also closes idle connections and deletes expired receipts, until it is dropped.
    pub(super) fn start(mut self, target: &SqlTarget) -> Arc<Self> {
        let mut pools = self.context.pools.idle.lock();
        pools.retain(|_, idle| idle.strong_count() > 0);
        let known = pools.entry((self.destination.name.clone(), target.url.clone(), target.connections)).or_default();
        match known.upgrade() {
            Some(idle) => self.idle = idle,
            None => *known = Arc::downgrade(&self.idle),
        }
        drop(pools);
        let pool = Arc::new(self);
        let mut latest = pool.context.pools.latest.lock();
        latest.retain(|_, known| known.strong_count() > 0);
        latest.insert(pool.destination.name.clone(), Arc::downgrade(&pool));
        drop(latest);
        env::spawn("SQL destination", maintain(Arc::downgrade(&pool)));
        pool
    }

    /// Returns the means to use the connection that `permit` stands for.
    pub(super) fn reserve(&self, permit: ConnectionPermit) -> Reservation<'_> {
        Reservation { pool: self, permit: Some(permit), pooled: None }
    }

    /// Opens a connection that does not count against `connections`. A call uses [`Reservation::connect`].
    pub(super) async fn connect(&self) -> Result<Pooled, ConnectError> {
        let account = self.account()?;
        let address = ServerAddress::parse(&self.url, account.as_ref()).map_err(ConnectError::Refused)?;
        let channel = self.context.channels.count();
        let session = address.connect(&self.context.guard).await.inspect_err(|error| {
            if self.failure_log.should_log(self.context.env.clock.monotonic()) {
                let destination = &self.destination.name;
                tracing::warn!(%destination, error = error.explain(), "cannot connect to a destination");
            }
        })?;
        Ok(Pooled { session, account, retire_at: env::deadline(LIFETIME), channel })
    }

    fn account(&self) -> Result<Option<Account>, ConnectError> {
        match self.tenants.database_account(&self.destination) {
            Ok(account) => Ok(account.map(|(user, password)| Account { user, password })),
            Err(postponement) => Err(ConnectError::NoAccount(postponement.reason.to_string())),
        }
    }

    /// Closes the idle connections that are too old or have another account, and returns the rest.
    fn close_outdated(&self) -> MutexGuard<'_, Vec<Pooled>> {
        let account = self.account().ok().flatten();
        let mut idle = self.idle.lock();
        idle.retain(|pooled| pooled.account == account && !env::has_passed(pooled.retire_at));
        idle
    }

    /// Returns what endangers the receipts.
    pub(super) async fn inspect_receipts(&self, session: &mut Session) -> Result<Vec<ReceiptProblem>, CallError> {
        let name = &self.destination.name;
        // Missing receipts count as lost only if the host's own store says that the destination has had some.
        session.inspect_receipts(self.tenants.resources().has_had_receipts(name).then_some(name)).await
    }

    /// Inspects the receipts, and logs the problems that are new.
    async fn update_receipt_problems(&self, session: &mut Session) -> Result<(), CallError> {
        let found = self.inspect_receipts(session).await?;
        let mut known = self.receipt_problems.lock();
        for problem in found.iter().filter(|problem| !known.contains(problem)) {
            tracing::warn!(destination = %self.destination.name, %problem, "the receipts of a destination are not safe");
        }
        *known = found;
        Ok(())
    }

    /// Returns `true` if `/readyz` reports a problem of the receipts.
    fn has_finding(&self) -> bool {
        self.receipt_problems.lock().iter().any(|problem| !matches!(problem, ReceiptProblem::Published(_)))
    }

    /// Inspects the receipts and deletes the expired ones. It gives its connection back after each page.
    async fn maintain_receipts(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let mut is_inspected = false;
        loop {
            let mut reservation = self.reserve(self.context.permits.reserve_connection(&self.destination.name).await);
            let session = match reservation.reuse() {
                Some(session) => session,
                None => reservation.connect().await?,
            };
            if !is_inspected {
                timeout_at(env::deadline(PURGE_TIMEOUT), self.update_receipt_problems(session)).await??;
                is_inspected = true;
            }
            let page = session.purge_receipts(self.context.env.now(), self.context.store.format_0().until());
            let has_more = timeout_at(env::deadline(PURGE_TIMEOUT), page).await??;
            if !has_more {
                return Ok(());
            }
        }
    }
}

/// The right to use one connection. It lasts until the server has stopped working on that, even if it is dropped earlier.
pub(super) struct Reservation<'a> {
    pool: &'a Pool,
    permit: Option<ConnectionPermit>,
    pooled: Option<Pooled>,
}

impl Reservation<'_> {
    /// Takes the connection that was used last, if any is idle.
    pub(super) fn reuse(&mut self) -> Option<&mut Session> {
        self.pooled = self.pool.close_outdated().pop();
        self.session()
    }

    /// Opens a connection, in place of one that has failed.
    pub(super) async fn connect(&mut self) -> Result<&mut Session, ConnectError> {
        self.pooled = None;
        Ok(&mut self.pooled.insert(self.pool.connect().await?).session)
    }

    /// Returns the connection that was last reused or opened.
    pub(super) fn session(&mut self) -> Option<&mut Session> {
        Some(&mut self.pooled.as_mut()?.session)
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let Some(pooled) = self.pooled.take() else { return };
        if pooled.session.is_idle() {
            self.pool.idle.lock().push(pooled);
            return;
        }
        // The call was interrupted, and the server may still be executing it. Keep the permit until that has ended, so
        // that the destination's `connections` also bounds the work on the server.
        let permit = self.permit.take();
        let destination = self.pool.destination.name.clone();
        env::spawn("abandoned SQL session", async move {
            let _held = (permit, pooled.channel);
            if timeout_at(env::deadline(ABANDON_TIMEOUT), pooled.session.abandon()).await.is_err() {
                tracing::warn!(%destination, "the database has not confirmed the end of an abandoned statement");
            }
        });
    }
}

async fn maintain(pool: Weak<Pool>) {
    let mut purge_at = env::instant();
    while let Some(pool) = pool.upgrade() {
        drop(pool.close_outdated());
        // After the host's own database is restored from a backup, all work is on hold until an operator releases it.
        // The runs may then repeat writes that the backup does not know of, and only the receipts keep those from being
        // applied again. No receipt is therefore deleted during a hold.
        let is_held = pool.tenants.resources().tenants().is_on_hold();
        // A problem that has been put right should not be reported for another hour.
        let is_due = env::has_passed(purge_at) || pool.has_finding();
        if pool.destination.step_terms().receipts.is_some() && !is_held && is_due {
            purge_at = env::deadline(PURGE_INTERVAL);
            if let Ok(Err(error)) = timeout_at(purge_at, pool.maintain_receipts()).await {
                tracing::warn!(destination = %pool.destination.name, %error, "failed to inspect the receipts, or to delete expired ones");
            }
        }
        drop(pool);
        env::sleep(LIFETIME).await;
    }
}
