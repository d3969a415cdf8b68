//! The connections of one host to a SQL destination, which its tenants share.

use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::model::destination::Destination;
use forebay_core::model::names::TenantName;
use forebay_core::model::sql::SqlTarget;
use forebay_platform::env;
use forebay_platform::outbound::Counted;
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_sql::destination::{Account, ConnectError, ServerAddress, Session};
use forebay_sql::{Class, SqlError};
use forebay_tenants::Tenants;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::SqlContext;

/// Time after which a connection is no longer reused. It bounds how long a change in DNS goes unnoticed.
const LIFETIME: Duration = Duration::from_secs(60);
/// Interval at which expired receipts are deleted. It is also the longest that this may take.
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);
/// Time allowed for each page of them.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Pool {
    pub(super) context: Arc<SqlContext>,
    pub(super) tenants: Tenants,
    pub(super) destination: Arc<Destination>,
    url: String,
    /// Keeps a tenant whose statements wait for a lock from holding all connections. It can be overdrawn (SHR-2).
    shares: Arc<FairSemaphore>,
    /// The database's own limit cannot.
    connections: Arc<FairSemaphore>,
    idle: Mutex<Vec<Pooled>>,
    failure_log: RateLimitedLog,
}

/// An open connection.
pub(super) struct Pooled {
    pub(super) session: Session,
    account: Option<Account>,
    retire_at: Instant,
    _channel: Counted,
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
            // A lone tenant gets all of these, so the last quarter is what newcomers overdraw.
            shares: FairSemaphore::new(usize::from(target.connections) * 3 / 4, tenants.resources().tenants().clone()),
            connections: FairSemaphore::strict(target.connections.into()),
            idle: Mutex::default(),
            failure_log: RateLimitedLog::default(),
            context,
            tenants,
            destination,
        }
    }

    /// Waits for the right to use a connection.
    pub(super) async fn reserve(&self, tenant: Option<&TenantName>) -> [FairPermit; 2] {
        [self.shares.acquire(tenant, 1).await, self.connections.acquire(tenant, 1).await]
    }

    /// Returns the connection that was used last, if any is idle.
    pub(super) fn take_idle(&self) -> Option<Pooled> {
        self.close_outdated();
        self.idle.lock().pop()
    }

    /// Keeps a connection for the next call. One that is in a transaction is closed, which rolls that back.
    pub(super) fn release(&self, pooled: Pooled) {
        if pooled.session.is_idle() {
            self.idle.lock().push(pooled);
        }
    }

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
        Ok(Pooled { session, account, retire_at: env::deadline(LIFETIME), _channel: channel })
    }

    fn account(&self) -> Result<Option<Account>, ConnectError> {
        match self.tenants.database_account(&self.destination) {
            Ok(account) => Ok(account.map(|(user, password)| Account { user, password })),
            Err(hold) => Err(ConnectError::Refused(SqlError::new(Class::Unusable, hold.reason.to_string()))),
        }
    }

    fn close_outdated(&self) {
        let account = self.account().ok().flatten();
        self.idle.lock().retain(|pooled| pooled.account == account && !env::has_passed(pooled.retire_at));
    }

    pub(super) fn start_maintenance(self: &Arc<Self>) {
        env::spawn("SQL destination", maintain(Arc::downgrade(self)));
    }

    /// Deletes the expired receipts, and gives its connection back after each page.
    async fn purge_receipts(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        loop {
            let _permit = self.reserve(None).await;
            let mut pooled = match self.take_idle() {
                Some(pooled) => pooled,
                None => self.connect().await?,
            };
            let page = async {
                pooled.session.ensure_receipts().await?;
                pooled.session.purge_receipts(self.context.env.now()).await
            };
            let has_more = timeout_at(env::deadline(PURGE_TIMEOUT), page).await??;
            self.release(pooled);
            if !has_more {
                return Ok(());
            }
        }
    }
}

async fn maintain(pool: Weak<Pool>) {
    let mut purge_at = env::instant();
    while let Some(pool) = pool.upgrade() {
        pool.close_outdated();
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
