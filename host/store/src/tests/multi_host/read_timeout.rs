//! Read timeouts when a database connection hangs.

use super::*;

#[apply(server_engines)]
#[tokio::test]
async fn stalled_read_times_out_and_discards_connection() {
    const READ_CONNECTIONS: u32 = 2;
    let (proxy, url) = Proxy::for_url(&create_database_url()).unwrap();
    let url: DatabaseUrl = url.parse().unwrap();
    let host = Fixture::with(|options| {
        options.database_url = Some(url);
        options.lease_clock = LeaseClock::Database;
        options.read_connections = READ_CONNECTIONS;
        options.read_timeout = Duration::from_secs(1);
    })
    .await;
    let id = host.emit(vec![host.message("sink", host.now())]).await[0];
    // Stall more connections than the pool holds, to show that they are replaced.
    for _ in 0..2 * READ_CONNECTIONS {
        proxy.freeze_after(b"message_payload");
        let result = host.store.messages().payloads(&[id]).await;
        assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
        assert_eq!(host.store.messages().entries(&[id]).await.unwrap().len(), 1, "other reads should succeed");
    }
    assert_eq!(host.store.messages().payloads(&[id]).await.unwrap().len(), 1);
}
