//! Tests for access control and request validation, both of which precede any store lookup.

use expect_test::expect;

use super::{TestServer, format_response};

/// A cross-origin page can send a token only after a successful preflight.
#[tokio::test]
async fn cors_preflight_is_rejected() {
    let server = TestServer::start_anonymous().await;
    let preflight_headers = [
        ("origin", "https://evil.example"),
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "authorization"),
    ];
    for path in ["/api/v1/lanes/gate", "/console/"] {
        let response = server.request("OPTIONS", path, &preflight_headers, "").await;
        assert!(!response.status.is_success(), "{path}");
        assert!(response.headers.keys().all(|name| !name.as_str().starts_with("access-control-")), "{path}");
    }
}

#[tokio::test]
async fn token_is_required_except_for_probes() {
    let server = TestServer::start_anonymous().await;
    assert_eq!(server.get("/healthz").await.status, 200);
    assert_eq!(server.get("/readyz").await.status, 503, "the probe is public, and the host is still starting");
    for path in ["/metrics", "/api/v1/stats", "/api/v1/events", "/nowhere"] {
        let response = server.get(path).await;
        assert_eq!(response.status, 401, "{path}");
        assert_eq!(response.headers["www-authenticate"], "Bearer");
    }
    for credentials in
        ["Bearer a-token-of-20-letterz", "Bearer ", "Basic a-token-of-20-letters", "a-token-of-20-letters", ""]
    {
        assert_eq!(
            server.request("GET", "/nowhere", &[("authorization", credentials)], "").await.status,
            401,
            "{credentials}"
        );
    }
    for credentials in ["Bearer a-token-of-20-letters", "bearer a-token-of-20-letters"] {
        let headers = [("authorization", credentials), ("host", "forebay.internal")];
        assert_eq!(server.request("GET", "/nowhere", &headers, "").await.status, 404, "{credentials}");
    }
}

#[tokio::test]
async fn invalid_requests_return_descriptive_errors() {
    let server = TestServer::start().await;
    let mut responses = String::new();
    for (method, path, body) in [
        ("GET", "/api", ""),
        ("GET", "/api/v1/events/", ""),
        ("DELETE", "/api/v1/events", ""),
        ("GET", "/api/v1/events/42", ""),
        ("GET", "/api/v1/runs/evt_00000000000000000000000000000000", ""),
        ("GET", "/api/v1/events?status=finished", ""),
        ("GET", "/api/v1/events?tenant=A", ""),
        ("GET", "/api/v1/events?limit=0", ""),
        ("GET", "/api/v1/events?limit=1001", ""),
        ("GET", "/api/v1/events?after=msg_00000000000000000000000000000000", ""),
        ("GET", "/api/v1/events?colour=red", ""),
        ("GET", "/api/v1/messages?limit=1&limit=2", ""),
        ("POST", "/api/v1/messages/cancel", ""),
        ("POST", "/api/v1/messages/msg_00000000000000000000000000000000/reschedule", "{}"),
        ("POST", "/api/v1/messages/msg_00000000000000000000000000000000/reschedule", r#"{"due_at":"tomorrow"}"#),
        (
            "POST",
            "/api/v1/messages/msg_00000000000000000000000000000000/reschedule",
            r#"{"due_at":"1969-01-01T00:00:00Z"}"#,
        ),
        ("POST", "/api/v1/messages/msg_00000000000000000000000000000000/reschedule", r#"{"delay_ms":-1}"#),
        ("POST", "/api/v1/messages/msg_00000000000000000000000000000000/reschedule", r#"{"delay_ms":1000000000000}"#),
        ("POST", "/api/v1/messages/msg_00000000000000000000000000000000/reschedule", r#"{"delay":1}"#),
    ] {
        responses.push_str(&format!("{}\n", format_response(&server.request(method, path, &[], body).await)));
    }
    expect![[r#"
        404 {"error":{"code":"not_found","message":"path not found"}}
        404 {"error":{"code":"not_found","message":"path not found"}}
        405 {"error":{"code":"method_not_allowed","message":"method not allowed for this path"}}
        400 {"error":{"code":"invalid","message":"`42` is not an event id: expected `evt_` and 32 hex digits"}}
        400 {"error":{"code":"invalid","message":"`evt_00000000000000000000000000000000` is not a run id: expected `run_` and 32 hex digits"}}
        400 {"error":{"code":"invalid","message":"parameter `status`: unknown variant `finished`, expected one of `queued`, `running`, `waiting`, `retrying`, `cancelling`, `succeeded`, `ignored`, `failed`, `cancelled`"}}
        400 {"error":{"code":"invalid","message":"parameter `tenant`: `A` is not a valid tenant name: use 1-62 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit"}}
        400 {"error":{"code":"invalid","message":"parameter `limit`: must be an integer from 1 to 1000"}}
        400 {"error":{"code":"invalid","message":"parameter `limit`: must be an integer from 1 to 1000"}}
        400 {"error":{"code":"invalid","message":"parameter `after`: `msg_00000000000000000000000000000000` is not an event id: expected `evt_` and 32 hex digits"}}
        400 {"error":{"code":"invalid","message":"unknown parameter `colour`"}}
        400 {"error":{"code":"invalid","message":"duplicate parameter `limit`"}}
        400 {"error":{"code":"invalid","message":"the request body is empty: send a JSON object"}}
        422 {"error":{"code":"unprocessable","message":"specify exactly one of `due_at` and `delay_ms`"}}
        400 {"error":{"code":"invalid","message":"malformed request body: due_at: must be an RFC 3339 time, like 2030-01-31T08:00:00Z at line 1 column 21"}}
        422 {"error":{"code":"unprocessable","message":"the time must not be before 1970"}}
        400 {"error":{"code":"invalid","message":"malformed request body: delay_ms: invalid value: integer `-1`, expected u64 at line 1 column 14"}}
        422 {"error":{"code":"unprocessable","message":"the time must be less than ten years in the future"}}
        400 {"error":{"code":"invalid","message":"malformed request body: delay: unknown field `delay`, expected `due_at` or `delay_ms` at line 1 column 8"}}
    "#]].assert_eq(&responses);
}

#[tokio::test]
async fn body_that_is_not_an_object_is_refused_as_such() {
    let server = TestServer::start().await;
    for body in ["null", " 5", "true", r#""text""#, "[]"] {
        let refused = format_response(&server.post("/api/v1/lanes/gate", body).await);
        assert!(refused.starts_with("400") && refused.contains("must be a JSON object"), "{body}: {refused}");
    }
}

#[tokio::test]
async fn oversized_body_is_rejected() {
    let server = TestServer::start().await;
    let path = "/api/v1/messages/msg_00000000000000000000000000000000/reschedule";
    let response = server.post(path, &" ".repeat(crate::operation::REQUEST_BYTES_MAX + 1)).await;
    assert_eq!(response.status, 413);
}

#[tokio::test]
async fn audit_log_quotes_nothing_from_a_refused_body_with_secrets() {
    let server = TestServer::start().await;
    let requests = [
        ("PUT", "credentials/z?shared=true", r#"{"type": "hunter2"}"#),
        ("PUT", "credentials/z?shared=true", r#"{"preset": "hunter2"}"#),
        ("PATCH", "credentials/z?shared=true", r#"{"hunter2": null, "force": "hunter2"}"#),
        ("PUT", "connections/crm?tenant=acme", r#"{"hunter2": 1, "connection": "hunter2"}"#),
        ("PUT", "tenants/acme/secrets/z", r#"{"hunter2": ""}"#),
        ("PUT", "destinations/z", r#"{"preset": "hunter2"}"#),
        ("PATCH", "destinations/z", r#"{"hunter2": "", "rate_limit": ["hunter2"]}"#),
    ];
    for (method, path, body) in requests {
        let headers = [("content-type", "application/json")];
        let response = server.request(method, &format!("/api/v1/{path}"), &headers, body).await;
        assert!(!response.status.is_success(), "{method} {path}");
    }
    let audit = server.get("/api/v1/audit").await.json().unwrap();
    assert_eq!(audit["items"].as_array().unwrap().len(), requests.len());
    assert!(!audit.to_string().contains("hunter2"), "{audit}");
}
