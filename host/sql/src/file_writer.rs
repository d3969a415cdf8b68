//! The connection of SQLite's only writer, which executes statements on the calling thread.
//!
//! sqlx gives each connection a thread, and sends it every statement and every row through a channel. The writer has a
//! thread of its own already, and those hand-offs would cost it more than its statements do. So sqlx only opens and
//! closes this connection, and rusqlite executes on it.

use forebay_platform::env;

use crate::blocking_sqlite::BlockingSqlite;
use crate::connection::Connection;
use crate::error::SqlError;
use crate::schema::{FileConnection, STATEMENTS_MAX, Switch};

/// The writer's connection. Its requests block the calling thread.
pub struct FileWriter {
    /// Declared first, so that its statements are finalized before `owner` closes the handle.
    borrowed: BlockingSqlite,
    owner: FileConnection,
}

impl FileWriter {
    /// Gives `owner` the settings of the store's writer.
    ///
    /// Its commits then neither sync nor checkpoint. The store's `durability` and `wal_checkpoint` do that in the
    /// background, so that the only connection that writes does not have to wait for the disk.
    ///
    /// A cache of 8 MiB holds the upper levels and the rightmost pages of every index. A larger one is slower, because
    /// in a database below 1 GiB, SQLite walks the whole cache after each commit that has reordered pages.
    ///
    /// # Errors
    ///
    /// Fails if SQLite rejects a setting or cannot open the WAL.
    pub async fn new(mut owner: FileConnection) -> Result<Self, SqlError> {
        env::threaded(owner.enable(Switch::StableQueryPlans)).await?;
        // The last statement opens the WAL.
        let settings = "PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 0;
            PRAGMA cache_size = -8192; PRAGMA schema_version";
        owner.connection().execute_raw(settings).await?;
        let borrowed = {
            let mut handle = env::threaded(owner.0.lock_handle()).await?;
            // SAFETY: the handle stays open until `owner` is closed, which is after `borrowed` is dropped. sqlx's thread
            // uses it only for requests to `owner`, and that is private to this type, which makes none.
            #[expect(unsafe_code, reason = "sqlx cannot execute a statement on the calling thread")]
            unsafe { rusqlite::Connection::from_handle(handle.as_raw_handle().as_ptr()) }?
        };
        borrowed.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
        Ok(Self { borrowed: BlockingSqlite::new(borrowed), owner })
    }

    /// Borrows the connection to send statements.
    pub fn connection(&mut self) -> Connection<'_> {
        Connection::writer(&mut self.borrowed)
    }

    /// Closes the connection.
    ///
    /// # Errors
    ///
    /// Fails as [`FileConnection::close`] does.
    pub async fn close(self) -> Result<(), SqlError> {
        drop(self.borrowed);
        self.owner.close().await
    }
}
