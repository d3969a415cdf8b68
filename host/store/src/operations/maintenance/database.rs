//! The connection of a command that works on the database without opening a [`crate::Store`].

use std::path::Path;

use forebay_sql::schema::{DataDir, FileConnection};
use forebay_sql::server::{self, Isolation, Server};
use forebay_sql::session::Session;
use forebay_sql::{Connection, SqlError};

use crate::DatabaseUrl;

/// A connection to a database of either kind.
pub(crate) enum Database {
    /// SQLite, with the lock on its directory if the connection writes.
    File(FileConnection, Option<DataDir>),
    Server(Box<Session>),
}

impl Database {
    /// Connects for writing to the database at `url`, or else locks and opens the SQLite database in `data`.
    pub(crate) async fn for_repair(data: &Path, url: Option<&DatabaseUrl>) -> Result<Self, SqlError> {
        let Some(url) = url else {
            let dir = DataDir::lock(data)?;
            return Ok(Self::File(dir.connect_or_create().await?, Some(dir)));
        };
        // A repair that has waited for a lock must see what was committed meanwhile, which needs `READ COMMITTED`.
        let session = Server::for_repair(url).await?.connect(Isolation::ReadCommitted).await;
        Ok(Self::Server(Box::new(session.map_err(|error| server::connect_error(&error))?)))
    }

    pub(crate) fn connection(&mut self) -> Connection<'_> {
        match self {
            Self::File(file, _) => file.connection(),
            Self::Server(session) => session.connection(),
        }
    }

    pub(crate) async fn close(self) -> Result<(), SqlError> {
        match self {
            Self::File(file, _lock) => file.close().await?,
            Self::Server(session) => session.close().await,
        }
        Ok(())
    }
}
