//! Reads the rows that `forebay doctor` compares with a host's files, without opening a store. It needs no lock, so a
//! host may have the database open.

use forebay_sql::schema::FileConnection;
use forebay_sql::server;
use tokio::sync::Mutex;

use super::database::Database;
use crate::catalog::resources;
use crate::{BlobCatalog, Resource, StoreError, StoreOptions};

/// A connection to the database that a store with the same options would open.
pub struct Reader(Mutex<Database>);

impl Reader {
    /// Connects to the database, which must exist.
    ///
    /// # Errors
    ///
    /// Fails if the database does not exist or cannot be reached.
    pub async fn open(options: &StoreOptions) -> Result<Self, StoreError> {
        Ok(Self(Mutex::new(match &options.database_url {
            Some(url) => Database::Server(Box::new(server::session(url).await?)),
            None => Database::File(FileConnection::open_unlocked(&options.data).await?, None),
        })))
    }

    /// Returns all resources.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if a query fails, and [`StoreError::InvalidState`] if a row cannot be decoded.
    pub async fn resources(&self) -> Result<Vec<Resource>, StoreError> {
        Ok(resources::load_all(&mut self.0.lock().await.connection()).await?)
    }

    /// Like [`Blobs::catalog`](crate::handles::Blobs::catalog). Blobs are response bodies whose contents are kept
    /// outside the database, in the object store.
    ///
    /// # Errors
    ///
    /// [`StoreError::Unavailable`] if a query fails, and [`StoreError::InvalidState`] if a row cannot be decoded.
    pub async fn blob_catalog(&self, limit: u32) -> Result<BlobCatalog, StoreError> {
        Ok(BlobCatalog::load(&mut self.0.lock().await.connection(), limit).await?)
    }

    /// Closes the connection.
    pub async fn close(self) {
        // Nothing was written.
        let _ = self.0.into_inner().close().await;
    }
}
