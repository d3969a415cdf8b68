//! Finds out what keeps PostgreSQL from vacuuming old row versions, and warns the operator about it.
//!
//! The *horizon* is the oldest transaction that any snapshot may still need. Queue and counter rows leave dead versions
//! behind with every event. Commits, and the *claims* that take work from the queue, have to scan past all that are
//! newer than the horizon. They therefore slow down while something pins the horizon, such as a forgotten transaction
//! or a replication slot.
//!
//! The store's monitor runs the [`holder`] query periodically and passes the result to [`Horizon::record`]. `forebay
//! doctor` runs it once.
//!
//! Remembering where the last claim has ended would avoid only some of the scanning, and would break the order of
//! claims, because a resumed run becomes ready at its old position.

use std::time::Duration;

use forebay_core::health::Finding;
use forebay_platform::env::Env;
use metrics::gauge;
use parking_lot::Mutex;

use crate::{Query, query, row_struct};

/// Name of the gauge of the horizon's age.
pub const AGE: &str = "forebay_store_horizon_age_transactions";

const NAME: &str = "database horizon";

/// Age of the horizon, in transactions, from which it is a problem.
pub const AGE_MAX: i64 = 2_000;

/// Time for which the horizon must have stood still. On a busy server, any slow query reaches [`AGE_MAX`].
pub const REPORT_AFTER: Duration = Duration::from_secs(30);

/// Selects whatever pins the horizon. It uses only columns that every role can read.
///
/// A transaction that has written pins the horizon of all databases. It ranks first, because it is the cause of any
/// snapshot of the same age. A snapshot pins only the horizon of its own database, unless it is a standby's. Vacuums
/// pin nothing.
const HOLDER: &str = "
    SELECT CAST(xid AS text) AS xid, age(xid) AS age, holder, remedy FROM (
        SELECT backend_xid AS xid, 0 AS rank, 'the open transaction of ' || session AS holder, remedy FROM sessions
        UNION ALL
        SELECT backend_xmin, 1, 'the snapshot of ' || session, remedy FROM sessions WHERE datname = current_database()
        UNION ALL
        SELECT backend_xmin, 1, 'a standby that is connected as ' || session,
            'end the long query on the standby, or turn off its hot_standby_feedback'
        FROM sessions WHERE datname IS NULL
        UNION ALL
        SELECT xmin, 0, format('the replication slot %s', slot_name),
            format('end the long query on its standby or, if that is gone, run SELECT pg_drop_replication_slot(%L)',
                slot_name)
        FROM pg_replication_slots
        UNION ALL
        SELECT transaction, 0, format('the prepared transaction %L of %s', gid, owner),
            format('run COMMIT PREPARED %1$L or ROLLBACK PREPARED %1$L in the database %2$s', gid, database)
        FROM pg_prepared_xacts) AS holders
    WHERE xid IS NOT NULL ORDER BY age DESC, rank LIMIT 1";

/// The table `sessions` for `HOLDER`. It leaves out the server's background processes, this session and vacuums. A
/// session without a database is a standby's.
const SESSIONS: &str = "
    WITH sessions AS (
        SELECT datname, backend_xid, backend_xmin,
            format('process %s (user %s, application %L)', pid, usename, application_name) AS session,
            format('end that transaction, or run SELECT pg_terminate_backend(%s)', pid) AS remedy
        FROM pg_stat_activity
        WHERE usename IS NOT NULL AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum))";

/// Returns the query for the [`Holder`], which yields no row if there is none.
pub fn holder() -> Query {
    query!(SESSIONS).then(query!(HOLDER))
}

row_struct! {
    /// The session, replication slot or prepared transaction that pins the horizon.
    pub struct Holder {
        xid: String,
        /// Number of transactions that the server has started since.
        age: i64,
        holder: String,
        remedy: String,
    }
}

impl Holder {
    /// Returns a warning if the horizon is old.
    pub fn finding(&self) -> Option<Finding> {
        let Self { age, holder, remedy, .. } = self;
        let detail = format!(
            "{holder} has kept PostgreSQL from removing old row versions for {age} transactions, which slows down \
             claims and deliveries more and more"
        );
        (*age >= AGE_MAX).then(|| Finding::warning(NAME, detail).with_remedy(remedy))
    }
}

/// The recent history of the horizon.
pub struct Horizon {
    env: Env,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The transaction at the horizon, and the monotonic time at which it was first seen there.
    oldest: Option<(String, Duration)>,
    finding: Option<Finding>,
}

impl Horizon {
    /// Creates a horizon of which nothing is known yet.
    pub fn new(env: Env) -> Self {
        gauge!(AGE).set(0);
        Self { env, state: Mutex::default() }
    }

    /// Returns a finding if the horizon has stood still for too long.
    pub fn finding(&self) -> Option<Finding> {
        self.state.lock().finding.clone()
    }

    /// Records an observation, and logs the start and the end of a problem.
    pub fn record(&self, holder: Option<Holder>) {
        gauge!(AGE).set(holder.as_ref().map_or(0.0, |holder| holder.age as f64));
        let now = self.env.clock.monotonic();
        let mut state = self.state.lock();
        let xid = holder.as_ref().map(|holder| &holder.xid);
        let since = match &state.oldest {
            Some((oldest, since)) if Some(oldest) == xid => *since,
            _ => now,
        };
        state.oldest = xid.map(|xid| (xid.clone(), since));
        let finding = if now >= since + REPORT_AFTER { holder.and_then(|holder| holder.finding()) } else { None };
        match (&state.finding, &finding) {
            (None, Some(finding)) => tracing::warn!(check = NAME, "{finding}"),
            (Some(_), None) => tracing::info!("the database horizon has advanced"),
            _ => {}
        }
        state.finding = finding;
    }
}
