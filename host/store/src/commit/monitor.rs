//! The task that watches a PostgreSQL server, on a connection of its own.
//!
//! The task exchanges [`wakeups`] with other hosts through `LISTEN` and `NOTIFY`. Every [`CHECK_INTERVAL`] it also ends
//! the sessions of hosts that have stopped in the middle of a request, and looks for the old snapshot that keeps
//! PostgreSQL from removing dead row versions (the [`horizon`]).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use forebay_sql::horizon::{self, Horizon};
use forebay_sql::postgres::Route;
use forebay_sql::primary::{CHECK_INTERVAL, Primary};
use forebay_sql::side_connection::SideConnection;
use forebay_sql::{Row, SqlError, query};
use tokio::time::sleep_until;

use crate::Store;
use crate::commit::wakeups;
use crate::commit::writer::durability::Notifiers;

/// Minimum time between two notifications of one host. Wakeups that arise meanwhile are merged.
const NOTIFY_PAUSE: Duration = Duration::from_millis(2);

/// Pause before a failed connection is replaced.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

const APPLICATION: &str = "SELECT current_setting('application_name')";

/// The name is visible to all roles, and is how hosts learn of each other.
const NAME_LISTENER: &str = "SET application_name = 'forebay listener'";

const HAS_PEERS: &str = "
    SELECT count(*) > 0 FROM pg_stat_activity
    WHERE datname = current_database() AND application_name = 'forebay listener' AND pid <> pg_backend_pid()";

const LISTEN: &str = "LISTEN forebay";

const NOTIFY: &str = "SELECT FROM pg_notify('forebay', :payload)";

/// The server executes the statements of a request as they arrive, and none of its timeouts runs while it waits for the
/// next. A host that is cut off at that point would keep its locks.
///
/// Hosts' sessions are recognized by their application name. `OFFSET 0` keeps the planner from merging the subquery,
/// which could let it terminate a session before it has checked the other conditions.
const END_STALLED: &str = "
    SELECT pid FROM (
        SELECT pid FROM pg_stat_activity
        WHERE datname = current_database() AND usename = session_user
            AND (application_name = :application OR application_name LIKE 'forebay%')
            AND state = 'active' AND wait_event = 'ClientRead'
            AND state_change < clock_timestamp() - make_interval(secs => :seconds)
        OFFSET 0) AS stalled
    WHERE pg_terminate_backend(pid)";

pub(crate) struct Monitor {
    pub(crate) primary: Arc<Primary>,
    pub(crate) notifiers: Notifiers,
    pub(crate) horizon: Arc<Horizon>,
    /// Time for which a transaction may wait for its host.
    pub(crate) idle_timeout: Option<Duration>,
}

impl Monitor {
    /// Runs for as long as it is polled. Failures of the server are reported by those who depend on it.
    pub(crate) async fn run(self) {
        // The route says whether a connection pooler is in between. It is logged when it changes, and a direct one is
        // not worth a message.
        let mut reported = Some(Route::Direct);
        loop {
            if let Ok(connection) = SideConnection::open(&self.primary).await {
                if reported != connection.route() {
                    reported = connection.route();
                    report(reported);
                }
                let Err(error) = self.serve(connection).await;
                tracing::debug!(%error, "the connection that monitors the database has failed");
                self.notifiers.peers.set_present(false);
            }
            env::sleep(RECONNECT_DELAY).await;
        }
    }

    async fn serve(&self, mut connection: SideConnection) -> Result<Infallible, SqlError> {
        let peers = &self.notifiers.peers;
        let application: String = connection.query(query!(APPLICATION)).await?.one(Row::read)?;
        // A pooler would leave the subscription with a session that other clients use.
        let listens = connection.route() == Some(Route::Direct);
        if listens {
            connection.query(query!(LISTEN)).await?;
            connection.query(query!(NAME_LISTENER)).await?;
        }
        let mut check_at = env::deadline(Duration::ZERO);
        let mut notify_at = check_at;
        let mut survey_at = check_at;
        let mut has_warned = false;
        loop {
            if env::has_passed(check_at) {
                // A *survey* looks for other listening hosts (*peers*) and for old snapshots. An idle host surveys less
                // often: new hosts announce themselves, and an old snapshot does no harm while nothing changes.
                let surveys = !self.notifiers.activity.is_quiet() || env::has_passed(survey_at);
                if surveys {
                    survey_at = env::deadline(Store::QUIET_POLL_INTERVAL);
                }
                if listens && surveys {
                    let has_peers = connection.query(query!(HAS_PEERS)).await?.one(Row::read)?;
                    if !peers.set_present(has_peers) && has_peers {
                        // Tells the others of this host, so that they need not wait for their next check.
                        connection.query(query!(NOTIFY, payload = "")).await?;
                    }
                }
                // A role may lack the privileges for this. If the connection has failed, the next statement shows it.
                if let Err(error) = self.check(&mut connection, &application, surveys).await
                    && !has_warned
                {
                    has_warned = true;
                    tracing::warn!(%error, "failed to check the database for stalled sessions and old snapshots");
                }
                check_at = env::deadline(CHECK_INTERVAL);
            }
            if env::has_passed(notify_at)
                && let Some(payload) = peers.take()
            {
                notify_at = env::deadline(NOTIFY_PAUSE);
                connection.query(query!(NOTIFY, payload)).await?;
            }
            let may_notify = async {
                if !env::has_passed(notify_at) {
                    sleep_until(notify_at).await;
                }
                peers.pending().await;
            };
            // Waits for another host's notification, but only until a check is due or this host has one to send.
            let interruption = async { _ = tokio::time::timeout_at(check_at, may_notify).await };
            if let Some(payload) = connection.notification(interruption).await?
                && listens
            {
                peers.set_present(true);
                wakeups::parse(&payload).for_each(|wakeup| self.notifiers.wake(wakeup));
            }
        }
    }

    async fn check(&self, connection: &mut SideConnection, application: &str, surveys: bool) -> Result<(), SqlError> {
        if let Some(timeout) = self.idle_timeout {
            let ended = connection.query(query!(END_STALLED, application, seconds = timeout.as_secs())).await?;
            for pid in ended.all(Row::read::<i64, _>)? {
                tracing::warn!(pid, "ended the database session of a host that stopped in the middle of a request");
            }
        }
        if surveys {
            self.horizon.record(connection.query(horizon::holder()).await?.optional(Row::read)?);
        }
        Ok(())
    }
}

/// Logs which features are unavailable if a connection pooler is in front of the server.
fn report(route: Option<Route>) {
    match route {
        Some(Route::TrackingPooler) => {
            tracing::info!("the database is behind a pooler, so hosts learn of each other's changes by polling");
        }
        Some(Route::BasicPooler) => tracing::warn!(
            "the database is behind a pooler that does not keep prepared statements, so the server plans each one every \
             time and hosts poll for each other's changes: use PgBouncer 1.21 or later with max_prepared_statements = 500"
        ),
        Some(Route::Direct) | None => {}
    }
}
