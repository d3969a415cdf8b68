//! Transactions on a Galera cluster whose other nodes are written to as well.

use std::sync::atomic::{AtomicBool, Ordering};

use forebay_sql::connection::CommitError;
use forebay_sql::server::{Isolation, Server};
use forebay_sql::session::Session;
use forebay_testkit::database::cluster::{Cluster, Topology};

use super::*;

const TRANSACTIONS: i64 = 200;
const ROWS: i64 = 20;

/// Locks the contended row, then inserts [`ROWS`] rows with one statement each.
async fn insert(session: &mut Session, transaction: i64) -> Result<(), CommitError> {
    let mut connection = session.connection();
    connection.begin();
    let lock = query!("SELECT value FROM mark WHERE name = 'gates' FOR UPDATE");
    connection.query(lock).await.map_err(CommitError::BeforeCommit)?;
    connection.buffer((0..ROWS).map(|n| query!("INSERT INTO t VALUES (:transaction, :n)", transaction, n)));
    connection.commit().await
}

mod extended {
    use super::*;

    /// One test, because starting a cluster is expensive.
    #[tokio::test]
    #[ignore = "needs galera mariadb"]
    async fn galera_commits_whole_transactions_and_only_on_the_writer_node() {
        let cluster = Cluster::start(Topology::Galera).unwrap();
        let timeouts = options(&TempDir::new().unwrap()).timeouts;
        let server = Server::open(&cluster.node_url(0).parse().unwrap(), timeouts).await.unwrap();
        cluster.query(0, "CREATE TABLE t (id BIGINT, n BIGINT, PRIMARY KEY (id, n))").unwrap();
        let connect = async || server.connect(Isolation::ReadCommitted).await.unwrap();

        // Each update on another node aborts the transaction that holds the row's lock here, as a takeover would.
        let (done, other_node) = (Arc::new(AtomicBool::new(false)), cluster.node_url(1));
        let contender = std::thread::spawn({
            let done = Arc::clone(&done);
            let updates = "UPDATE mark SET value = value + 1 WHERE name = 'gates'; DO SLEEP(0.004);".repeat(20);
            move || {
                while !done.load(Ordering::Relaxed) {
                    database::execute(&other_node, &updates).unwrap();
                }
            }
        });
        let mut results = Vec::new();
        let mut session = connect().await;
        for transaction in 0..TRANSACTIONS {
            results.push(insert(&mut session, transaction).await);
            if session.connection().rollback().await.is_err() {
                session = connect().await;
            }
        }
        done.store(true, Ordering::Relaxed);
        contender.join().unwrap();
        let mut session = connect().await;
        for (id, result) in (0_i64..).zip(results) {
            let count = query!("SELECT count(*) FROM t WHERE id = :id", id);
            let rows: i64 = session.connection().query_one(count).await.unwrap();
            let allowed: &[i64] = match result {
                Ok(()) => &[ROWS],
                Err(CommitError::BeforeCommit(_)) => &[0],
                Err(CommitError::DuringCommit(_)) => &[0, ROWS],
            };
            assert!(allowed.contains(&rows), "{rows} rows after {result:?}");
        }

        insert(&mut session, -1).await.unwrap();
        cluster.catch_up(1).unwrap();
        cluster.query(1, "UPDATE cluster_writer SET node = 'another'").unwrap();
        assert!(insert(&mut session, -2).await.is_err(), "a transaction has committed after a takeover");
    }
}
