//! The connections of one host to a SQL destination, which its tenants share.
//!
//! Nothing waits here. A call arrives with a [`ConnectionPermit`], which its lane has taken before Publish Admission. It
//! opens a connection only if none is idle, so the permits also bound the connections that are open.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::model::destination::Destination;
use forebay_core::model::names::DestinationName;
use forebay_core::model::sql::SqlTarget;
use forebay_platform::env;
use forebay_platform::outbound::Counted;
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_sql::destination::{Account, ConnectError, ServerAddress, Session};
use forebay_sql::{Class, SqlError};
use forebay_tenants::Tenants;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};

use super::SqlContext;
use crate::permits::ConnectionPermit;

/// Time after which a connection is no longer reused. It bounds how long a change in DNS goes unnoticed.
const LIFETIME: Duration = Duration::from_secs(60);
/// Interval at which expired receipts are deleted. It is also the longest that this may take.
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);
/// Time allowed for each page of them.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for an abandoned statement to end. After that the server is taken to have vanished, and holding the
/// permit any longer would keep calls from its successor.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Pool {
    pub(super) context: Arc<SqlContext>,
    pub(super) tenants: Tenants,
    pub(super) destination: Arc<Destination>,
    url: String,
    idle: Arc<IdleConnections>,
    failure_log: RateLimitedLog,
}

/// The part of a [`Pool`] that outlives a change of its destination.
type IdleConnections = Mutex<Vec<Pooled>>;

/// The idle connections of all pools that still exist, by destination, URL and limit.
#[derive(Default)]
pub(crate) struct Pools(Mutex<BTreeMap<(DestinationName, String, u16), Weak<IdleConnections>>>);

/// An open connection.
pub(super) struct Pooled {
    pub(super) session: Session,
    account: Option<Account>,
    retire_at: Instant,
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
            context,
            tenants,
            destination,
        }
    }

    /// Shares the connections of the destination's earlier definitions, whose calls may still be running. From now on it
    /// also closes idle connections and deletes expired receipts, until it is dropped.
    pub(super) fn start(mut self, target: &SqlTarget) -> Arc<Self> {
        let mut pools = self.context.pools.0.lock();
        pools.retain(|_, idle| idle.strong_count() > 0);
        let known = pools.entry((self.destination.name.clone(), target.url.clone(), target.connections)).or_default();
        match known.upgrade() {
            Some(idle) => self.idle = idle,
            None => *known = Arc::downgrade(&self.idle),
        }
        drop(pools);
        let pool = Arc::new(self);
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
            Err(hold) => Err(ConnectError::Refused(SqlError::new(Class::Unusable, hold.reason.to_string()))),
        }
    }

    /// Closes the idle connections that are too old or have another account, and returns the rest.
    fn close_outdated(&self) -> MutexGuard<'_, Vec<Pooled>> {
        let account = self.account().ok().flatten();
        let mut idle = self.idle.lock();
        idle.retain(|pooled| pooled.account == account && !env::has_passed(pooled.retire_at));
        idle
    }

    /// Deletes the expired receipts, and gives its connection back after each page.
    async fn purge_receipts(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        loop {
            let mut reservation = self.reserve(self.context.permits.reserve_connection(&self.destination.name).await);
            let session = match reservation.reuse() {
                Some(session) => session,
                None => reservation.connect().await?,
            };
            let page = session.purge_receipts(self.context.env.now());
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
        // After a restore, receipts are what keeps the held work from being applied again.
        let is_held = pool.tenants.resources().tenants().is_on_hold();
        if pool.destination.step_terms().receipts.is_some() && !is_held && env::has_passed(purge_at) {
            purge_at = env::deadline(PURGE_INTERVAL);
            if let Ok(Err(error)) = timeout_at(purge_at, pool.purge_receipts()).await {
                tracing::warn!(destination = %pool.destination.name, %error, "failed to delete expired receipts");
            }
        }
        drop(pool);
        env::sleep(LIFETIME).await;
    }
}
