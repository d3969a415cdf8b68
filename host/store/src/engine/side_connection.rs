//! A connection to PostgreSQL for the host's own housekeeping.

use std::time::Duration;

use tokio::time::timeout;

use super::dialect::Engine;
use super::driver::Request;
use super::errors::{self, Class};
use super::postgres::Route;
use super::primary::{Link, Primary};
use super::request::{Command, Output};
use super::row::Rows;
use super::sql::Query;

/// Time after which a request is abandoned together with its connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Follows the primary like a [`Session`](super::session::Session), but touches none of the store's tables. It therefore
/// needs no settings or guards, and its requests are not counted as round trips of the store.
pub(crate) struct SideConnection(Link);

impl SideConnection {
    pub(crate) async fn open(primary: &Primary) -> Result<Self, sqlx::Error> {
        primary.connect(&[]).await.map(Self)
    }

    pub(crate) fn route(&self) -> Option<Route> {
        self.0.node.route
    }

    /// Returns the rows of `queries`, which run in one transaction.
    pub(crate) async fn query(&mut self, queries: impl IntoIterator<Item = Query>) -> Result<Rows, sqlx::Error> {
        let commands = Command::from_queries(queries);
        let timed_out = |_| errors::detected(Class::Unavailable, "the query timed out".to_owned());
        let response =
            timeout(REQUEST_TIMEOUT, self.0.send(Request::Pipeline(&commands))).await.map_err(timed_out)??;
        Ok(Output::rows(response.into_outputs(Engine::Postgres, &commands)?))
    }

    /// Waits for a notification and returns its payload, or `None` if `interruption` completes first.
    pub(crate) async fn notification(
        &mut self,
        interruption: impl Future<Output = ()>,
    ) -> Result<Option<String>, sqlx::Error> {
        self.0.notification(interruption).await
    }
}
