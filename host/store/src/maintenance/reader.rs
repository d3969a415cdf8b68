//! Reads what the doctor compares with a host's files. It needs no lock, so a host may have the database open.

use forebay_sql::schema::FileConnection;
use forebay_sql::session::Session;
use forebay_sql::{Connection, server};
use tokio::sync::Mutex;

use crate::{BlobCatalog, Resource, StoreError, StoreOptions, resources};

/// A connection to the database that a store with the same options would open.
pub struct Reader(Mutex<Target>);

enum Target {
    File(FileConnection),
    Server(Box<Session>),
}

impl Target {
    fn connection(&mut self) -> Connection<'_> {
        match self {
            Self::File(file) => file.connection(),
            Self::Server(session) => session.connection(),
        }
    }
}

impl Reader {
    /// Connects to the database, which must exist.
    pub async fn open(options: &StoreOptions) -> Result<Self, StoreError> {
        Ok(Self(Mutex::new(match &options.database_url {
            Some(url) => Target::Server(Box::new(server::session(url).await?)),
            None => Target::File(FileConnection::open_unlocked(&options.data).await?),
        })))
    }

    /// Returns all resources.
    pub async fn resources(&self) -> Result<Vec<Resource>, StoreError> {
        Ok(resources::load_all(&mut self.0.lock().await.connection()).await?)
    }

    /// Like [`Store::blob_catalog`](crate::Store::blob_catalog).
    pub async fn blob_catalog(&self, limit: u32) -> Result<BlobCatalog, StoreError> {
        Ok(BlobCatalog::load(&mut self.0.lock().await.connection(), limit).await?)
    }

    /// Closes the connection.
    pub async fn close(self) {
        match self.0.into_inner() {
            // Nothing was written.
            Target::File(file) => drop(file.close().await),
            Target::Server(session) => session.close().await,
        }
    }
}
