//! Tests of the test clusters themselves: which commits survive when the primary moves or a snapshot is restored.

use super::*;
use crate::database::{execute, query};

fn insert(url: &str, id: u32) -> anyhow::Result<()> {
    execute(url, &format!("INSERT INTO t VALUES ({id})"))
}

fn ids(url: &str) -> anyhow::Result<String> {
    Ok(query(url, "SELECT id FROM t ORDER BY id")?.join(" "))
}

/// Moves the primary of an asynchronous pair twice, and checks which commits each move keeps.
fn moves_primary(topology: Topology) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(topology)?;
    let url = cluster.url();
    execute(&url, "CREATE TABLE t (id INT PRIMARY KEY)")?;
    insert(&url, 1)?;

    cluster.switch_over()?;
    assert!(insert(&cluster.node_url(0), 2).is_err(), "the old primary accepts writes");
    insert(&url, 3)?;
    cluster.rejoin(0)?;

    insert(&url, 4)?;
    cluster.cut_replication()?;
    insert(&url, 5)?;
    cluster.fail_over()?;
    insert(&url, 6)?;
    cluster.rejoin(1)?;
    assert_eq!(ids(&url)?, "1 3 4 6");
    assert_eq!(cluster.query(1, "SELECT count(*) FROM t")?, ["4"]);
    Ok(())
}

mod extended {
    use super::*;

    #[test]
    #[ignore = "needs postgres"]
    fn postgres_loses_only_commits_after_the_cut() -> anyhow::Result<()> {
        moves_primary(Topology::Postgres(Replication::Asynchronous))
    }

    #[test]
    #[ignore = "needs mariadb"]
    fn mariadb_loses_only_commits_after_the_cut() -> anyhow::Result<()> {
        moves_primary(Topology::MariaDb(Replication::Asynchronous))
    }

    #[test]
    #[ignore = "needs mariadb postgres"]
    fn restore_returns_to_the_snapshot() -> anyhow::Result<()> {
        for product in [Product::Postgres, Product::MariaDb] {
            let mut server = DatabaseServer::start(product)?;
            let url = server.create_database()?;
            execute(&url, "CREATE TABLE t (id INT PRIMARY KEY)")?;
            insert(&url, 1)?;
            let snapshot = server.snapshot()?;
            insert(&url, 2)?;
            server.restore(&snapshot)?;
            assert_eq!(ids(&url)?, "1");
        }
        Ok(())
    }
}
