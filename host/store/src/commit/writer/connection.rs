//! The database connection of one writer task, for SQLite or a server, and the state that is cached with it.
//!
//! That state is the allocator of ordinals, and the tenants and generations that are known to exist ([`Authority`]). A
//! task that reconnects after a failure starts with an empty cache.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_platform::env;
use forebay_sql::SqlError;
use forebay_sql::connection::Connection;
use forebay_sql::file_identity::FileIdentity;
use forebay_sql::file_writer::FileWriter;
use forebay_sql::read_pool::ReadPool;
use forebay_sql::schema::{self, FileConnection};
use forebay_sql::sequences::{Reservation, Sequences};
use forebay_sql::server::{Isolation, Server};
use forebay_sql::session::Session;
use forebay_sql::witness::WitnessSlot;

use super::class::WriteClass;
use super::durability::WalFile;
use crate::commit::transaction::authority::Authority;

/// The database that a writer connects to.
#[derive(Clone)]
pub(crate) enum Connector {
    /// The SQLite file in the data directory, written only by this process.
    File(PathBuf),
    /// A server that other hosts may also write to.
    Server(Arc<Server>, WriteClass, Sequences),
}

impl Connector {
    /// Opens a connection. An SQLite file must still have the expected schema version and shard count.
    pub(crate) async fn connect(&self, shards: u16, read_pool: &ReadPool) -> Result<WriterConnection, SqlError> {
        match self {
            Connector::File(path) => {
                let open = async { WriterConnection::for_file(schema::reconnect(path, shards).await?, path).await };
                let conn = env::threaded(Box::pin(open)).await?;
                if let Database::File { file, .. } = &conn.database {
                    read_pool.reopen_if_changed(file);
                }
                Ok(conn)
            }
            Connector::Server(server, class, sequences) => {
                // Storing webhooks is specified to keep the engine's default level, which is `REPEATABLE READ` on
                // MySQL. All other writes lock or compare-and-swap their rows, and need to see the latest commits.
                let isolation =
                    if *class == WriteClass::Intake { Isolation::Snapshot } else { Isolation::ReadCommitted };
                let database = Database::Server(server.connect(isolation).await?);
                Ok(WriterConnection {
                    database,
                    sequences: sequences.clone(),
                    reserves_ordinals: class.needs_ordinals(),
                    authority: Authority::default(),
                })
            }
        }
    }

    /// Returns `false` if the connection was retired, as happens after a failover to another server, or if its file is
    /// no longer the one at the database path.
    pub(crate) fn is_current(&self, conn: &WriterConnection) -> bool {
        match (self, &conn.database) {
            (Connector::File(path), Database::File { file, .. }) => {
                FileIdentity::from_path(path).is_ok_and(|current| current == *file)
            }
            (_, Database::Server(session)) => session.is_open(),
            (Connector::Server(..), Database::File { .. }) => true,
        }
    }
}

/// A write connection, with cached state that is discarded on reconnect.
pub(crate) struct WriterConnection {
    database: Database,
    pub(crate) sequences: Sequences,
    /// Whether ordinals come from blocks that the host reserves on a server. SQLite's only writer just counts on.
    reserves_ordinals: bool,
    pub(crate) authority: Authority,
}

enum Database {
    File { connection: FileWriter, file: FileIdentity, wal: Arc<WalFile> },
    Server(Session),
}

impl Database {
    fn connection(&mut self) -> Connection<'_> {
        match self {
            Database::File { connection, .. } => connection.connection(),
            Database::Server(session) => session.connection(),
        }
    }
}

impl WriterConnection {
    /// Takes over from a connection to a migrated SQLite database.
    pub(crate) async fn for_file(connection: FileConnection, path: &Path) -> Result<Self, SqlError> {
        let file = FileIdentity::from_path(path)?;
        let connection = FileWriter::new(connection).await?;
        let mut database = Database::File { connection, file, wal: Arc::new(WalFile::open(path)?) };
        let sequences = Sequences::load(&mut database.connection()).await?;
        Ok(Self { database, sequences, reserves_ordinals: false, authority: Authority::default() })
    }

    /// Returns the WAL that must be synced to make a commit durable. SQLite only.
    pub(crate) fn wal(&self) -> Option<Arc<WalFile>> {
        match &self.database {
            Database::File { wal, .. } => Some(Arc::clone(wal)),
            Database::Server { .. } => None,
        }
    }

    pub(crate) fn connection(&mut self) -> Connection<'_> {
        self.database.connection()
    }

    /// Reserves ordinals for a transaction of `rows` rows, if it may need any from a server.
    ///
    /// A new block takes a commit of its own. That is numbered in `witness` like any other, so the host notices if the
    /// database loses it and could give the same block to another host.
    pub(crate) async fn reserve_ordinals(
        &mut self,
        rows: usize,
        witness: &WitnessSlot,
    ) -> Result<Option<Reservation>, SqlError> {
        if !self.reserves_ordinals {
            return Ok(None);
        }
        self.sequences.reserve(&mut self.database.connection(), rows, Some(witness)).await.map(Some)
    }

    /// Checkpoints the rest of the WAL. No write can intervene, so the next transaction restarts the WAL
    /// unless a read is still using it.
    pub(crate) async fn restart_wal(&mut self) -> Result<(), SqlError> {
        match &mut self.database {
            Database::File { connection, .. } => {
                connection.connection().execute_raw("PRAGMA wal_checkpoint(PASSIVE)").await
            }
            Database::Server { .. } => Ok(()),
        }
    }

    /// Closes the connection. On SQLite, checkpoints and truncates the WAL first.
    pub(crate) async fn close(self) -> Result<(), SqlError> {
        match self.database {
            Database::File { mut connection, .. } => {
                let result = connection.connection().execute_raw("PRAGMA wal_checkpoint(TRUNCATE)").await;
                // Dropping the connection would close it in the background, after the data directory is unlocked.
                result.and(env::threaded(connection.close()).await)
            }
            Database::Server(session) => {
                session.close().await;
                Ok(())
            }
        }
    }
}
