//! Tests for the destination endpoints while the host is starting. `it::destinations` covers a running host.

use super::{TestServer, format_response};

#[tokio::test]
async fn destination_requests_are_validated_before_serving() {
    let server = TestServer::start().await;
    for (method, path) in
        [("GET", "/api/v1/destinations"), ("GET", "/api/v1/destinations/crm"), ("DELETE", "/api/v1/destinations/crm")]
    {
        let response = server.request(method, path, &[], "").await;
        assert_eq!(response.status, 503, "{}", format_response(&response));
    }
    let put = async |path: &str, body: &str| format_response(&server.request("PUT", path, &[], body).await);
    assert!(put("/api/v1/destinations/Big", "{}").await.starts_with("400"));
    assert!(put("/api/v1/destinations/crm", "[]").await.starts_with("400"));
    assert!(put("/api/v1/destinations/crm", "{").await.starts_with("400"));
    assert!(put("/api/v1/destinations/crm?versoin=1", "{}").await.contains("unknown parameter `versoin`"));
    assert!(put("/api/v1/destinations/crm?version=-1", "{}").await.contains("`version`"));
    let large = format!("{{\"url\":\"{}\"}}", "a".repeat(20_000));
    assert!(put("/api/v1/destinations/crm", &large).await.starts_with("413"));
    let response = server.request("DELETE", "/api/v1/destinations/crm?pending=lose", &[], "").await;
    assert!(format_response(&response).contains("expected `wait`"), "{}", format_response(&response));
    assert!(server.store.destinations().list(None).await.unwrap().is_empty());
}
