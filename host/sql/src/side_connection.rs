//! A connection to PostgreSQL for the store's *monitor*, a background task that exchanges wakeups with other hosts
//! through `LISTEN` and `NOTIFY`, and watches for transactions that block vacuuming.

use std::time::Duration;

use tokio::time::timeout;

use crate::dialect::Engine;
use crate::driver::Request;
use crate::error::{Class, SqlError};
use crate::postgres::Route;
use crate::primary::{Link, Primary};
use crate::query::Query;
use crate::request::{Command, Output};
use crate::row::Rows;

/// Time after which a request is abandoned together with its connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Follows the primary like a [`Session`](super::session::Session), but touches none of the store's tables. It
/// therefore needs no session settings and no checks that the server is writable. Its requests are not counted as round
/// trips of the store.
pub struct SideConnection(Link);

impl SideConnection {
    /// Connects to the current primary.
    ///
    /// # Errors
    ///
    /// Fails if no primary accepts the connection.
    pub async fn open(primary: &Primary) -> Result<Self, SqlError> {
        primary.connect(&[]).await.map(Self)
    }

    /// Returns whether the connection is direct or leads through a pooler, which may not pass notifications on. `None`
    /// on the MySQL family.
    pub fn route(&self) -> Option<Route> {
        self.0.node.route
    }

    /// Returns the rows of `queries`, each of which is a transaction of its own.
    ///
    /// # Errors
    ///
    /// Fails if a query or the connection does, with [`Class::Unavailable`] on a timeout. Queries may have been
    /// committed anyway.
    pub async fn query(&mut self, queries: impl IntoIterator<Item = Query>) -> Result<Rows, SqlError> {
        let commands = Command::from_queries(queries);
        let timed_out = |_| SqlError::new(Class::Unavailable, "the query timed out");
        let response =
            timeout(REQUEST_TIMEOUT, self.0.send(Request::Pipeline(&commands))).await.map_err(timed_out)??;
        Ok(Output::rows(response.into_outputs(Engine::Postgres, &commands)?))
    }

    /// Waits for a notification and returns its payload, or `None` if `interruption` completes first.
    ///
    /// # Errors
    ///
    /// Fails if the connection ends.
    pub async fn notification(&mut self, interruption: impl Future<Output = ()>) -> Result<Option<String>, SqlError> {
        self.0.notification(interruption).await
    }
}
