//! The lanes of tenants that come and go.

use forebay_store::ResourceOp;
use forebay_store::testing::tenant;

use super::*;
use crate::database::{Database, MemoryBudget};
use crate::keys::ColumnFamily;

async fn wait_for_lanes(host: &TestHost, count: usize) {
    wait_until(async || {
        host.advance(SECOND / 10);
        host.timeline.is_active()
            && host.timeline.inspect().await.first().is_some_and(|(_, lanes)| lanes.len() == count)
    })
    .await;
}

/// Returns every key of the index, followed by its value.
fn index_records(harness: &Harness) -> Vec<(ColumnFamily, String)> {
    let path = harness.fixture.directory.path().join("timeline/shard-00000");
    let (database, mut records) = (Database::open(&path, &MemoryBudget::new(8 << 20)).unwrap(), Vec::new());
    for family in ColumnFamily::ALL {
        let mut scan = database.scan(family, &[], vec![u8::MAX]);
        while let Some(record) = scan.peek(|key, value| Some([key, value].concat())).unwrap() {
            records.push((family, String::from_utf8_lossy(&record).into_owned()));
            scan.advance();
        }
    }
    records
}

#[tokio::test(flavor = "multi_thread")]
async fn erasure_clears_the_index_and_its_lanes_are_reused() {
    let mut harness = Harness::new().await;
    harness.tenants = TenantDirectory::from_iter([]);
    harness.add_destination("acme.hooks", "ok", |_| {});
    let mut sizes = Vec::new();
    for _ in 0..2 {
        harness.fixture.change_tenant(ResourceOp::Set("{}".to_owned())).await;
        let host = harness.start().await;
        let sent = harness.emit(vec![harness.ordered("sent", "acme.hooks")]).await;
        assert_eq!(harness.receiver.next().await, sent[0]);
        wait_for_lanes(&host, 0).await;

        let (due_at, expire_at) = (harness.now() + 86_400 * SECOND, Some(harness.now() + 90_000 * SECOND));
        let later = |destination| NewMessage { due_at, expire_at, ..harness.ordered("private-key", destination) };
        harness.emit(vec![later("ok"), later("acme.hooks"), later("acme.removed")]).await;
        wait_for_lanes(&host, 3).await;
        harness.fixture.change_tenant(ResourceOp::Remove).await;
        assert_eq!(harness.store.retention().erase(&[tenant()], &harness.fixture.env).await.unwrap(), []);
        wait_for_lanes(&host, 0).await;
        host.stop().await;
        harness.clock.advance(10 * SECOND);
        assert_eq!(harness.store.retention().erase(&[tenant()], &harness.fixture.env).await.unwrap(), [tenant()]);

        let records = index_records(&harness);
        for (family, record) in &records {
            assert!(
                *family == ColumnFamily::Meta && !record.contains("acme") && !record.contains("private-key"),
                "{record:?}"
            );
        }
        sizes.push(records.len());
    }
    assert_eq!(sizes[0], sizes[1]);
}
