//! Direct database access for inspecting, locking and corrupting a store's rows.

use std::path::Path;

use forebay_sql::Query;
use forebay_sql::connection::Connection;
use forebay_sql::schema::FileConnection;
use forebay_sql::server::{Isolation, Server};
use forebay_sql::session::Session;

use crate::TransactionTimeouts;
use crate::testing::Fixture;

/// A database connection that bypasses the store.
pub enum RawConnection {
    Sqlite(FileConnection),
    Server(Session),
}

impl RawConnection {
    pub async fn open(fixture: &Fixture) -> Self {
        Self::open_with(fixture, Isolation::Snapshot).await
    }

    /// Opens a connection with the isolation level of claims and finishes.
    pub async fn open_read_committed(fixture: &Fixture) -> Self {
        Self::open_with(fixture, Isolation::ReadCommitted).await
    }

    async fn open_with(fixture: &Fixture, isolation: Isolation) -> Self {
        if let Some(url) = &fixture.options.database_url {
            let timeouts = TransactionTimeouts { idle: None, ..fixture.options.timeouts };
            let server = Server::open(url, timeouts).await.unwrap();
            return Self::Server(server.connect(isolation).await.unwrap());
        }
        // Use the writer's settings, so that measured statements get the same query plans.
        let path = fixture.directory.path().join("data").join("forebay.sqlite");
        Self::Sqlite(FileConnection::open(&path).await.unwrap())
    }

    /// Connects to the SQLite database in the data directory `data`.
    pub async fn open_dir(data: &Path) -> Self {
        let path = data.join("forebay.sqlite");
        Self::Sqlite(FileConnection::open_plain(&path).await.unwrap())
    }

    /// Creates a plain SQLite database at `path`, as another program would.
    pub async fn create(path: &Path) -> Self {
        Self::Sqlite(FileConnection::open_plain(path).await.unwrap())
    }

    pub(crate) fn connection(&mut self) -> Connection<'_> {
        match self {
            Self::Sqlite(connection) => connection.connection(),
            Self::Server(session) => session.connection(),
        }
    }

    pub async fn execute(&mut self, statement: &str) {
        self.connection().modify(Query::unchecked(statement)).await.unwrap();
    }

    pub async fn count(&mut self, query: &str) -> i64 {
        self.connection().query_one(Query::unchecked(query)).await.unwrap()
    }

    /// Blocks all webhooks until [`RawConnection::unlock`] is called.
    ///
    /// Storing a webhook inserts a receipt, so it must wait for a lock on that table.
    pub async fn block_webhooks(&mut self) {
        let mut connection = self.connection();
        let lock_sql = connection.engine().select(
            // SQLite: `begin` sends `BEGIN IMMEDIATE`, which takes the write lock of the whole database. It is buffered
            // until the next statement, so any statement will do.
            "SELECT 1",
            // MySQL: under `REPEATABLE READ`, which `open` selects, this also locks the gaps where new rows would go.
            "SELECT * FROM receipt FOR UPDATE",
            // PostgreSQL: row locks would not stop an insert.
            "LOCK TABLE receipt IN EXCLUSIVE MODE",
        );
        connection.begin();
        connection.modify(Query::unchecked(lock_sql)).await.unwrap();
    }

    pub async fn unlock(&mut self) {
        self.connection().rollback().await.unwrap();
    }

    pub async fn close(self) {
        match self {
            Self::Sqlite(connection) => connection.close().await.unwrap(),
            Self::Server(session) => session.close().await,
        }
    }
}
