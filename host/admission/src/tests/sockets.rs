//! Protocol-level tests with chunked, malformed and hostile HTTP.

use forebay_platform::listener::HEAD_BYTES_MAX;

use super::client::{head, request};
use super::fixture::{Harness, Setup, signature, webhook};
use crate::IntakeOptions;

const PLAIN: &str = "/in/acme/plain";

/// Serializes a signed webhook with chunked transfer encoding.
fn chunked(chunks: &[&str], extra_headers: &[(&str, &str)]) -> Vec<u8> {
    let signature = signature(chunks.concat().as_bytes());
    let headers = [
        &[("x-github-delivery", "d-1"), ("x-hub-signature-256", &signature), ("transfer-encoding", "chunked")],
        extra_headers,
    ]
    .concat();
    let mut bytes = head("POST", "/in/acme/github", &headers);
    for chunk in chunks {
        bytes.extend(format!("{:x};ignored=extension\r\n{chunk}\r\n", chunk.len()).into_bytes());
    }
    bytes.extend_from_slice(b"0\r\nx-trailer: ignored\r\n\r\n");
    bytes
}

#[tokio::test]
async fn chunked_body_is_verified_after_decoding() {
    let harness = Harness::start(Setup::default()).await;
    assert_eq!(harness.send(&chunked(&["{\"a\"", ":", " 1}\r\n"], &[])).await.status, 202);
    assert_eq!(harness.events().await[0].body.as_ref(), b"{\"a\": 1}\r\n");
}

/// All parsers must agree on where the body ends.
#[tokio::test]
async fn chunked_encoding_overrides_content_length() {
    let harness = Harness::start(Setup::default()).await;
    assert_eq!(harness.send(&chunked(&["whole", " body"], &[("content-length", "3")])).await.status, 202);
    assert_eq!(harness.events().await[0].body.as_ref(), b"whole body");
}

#[tokio::test]
async fn truncated_body_returns_400() {
    let harness = Harness::start(Setup::default()).await;
    let mut short_chunk = head("POST", PLAIN, &[("transfer-encoding", "chunked")]);
    short_chunk.extend_from_slice(b"a\r\n01234");
    let mut bad_chunk = head("POST", PLAIN, &[("transfer-encoding", "chunked")]);
    bad_chunk.extend_from_slice(b"xyz\r\n01234");
    let mut short_body = head("POST", PLAIN, &[("content-length", "10")]);
    short_body.extend_from_slice(b"01234");
    for raw_request in [short_chunk, bad_chunk, short_body] {
        let mut connection = harness.connect().await;
        connection.send(&raw_request).await;
        connection.shutdown_write().await;
        let reply = connection.reply().await;
        assert_eq!((reply.status, reply.code().as_str()), (400, "truncated_body"));
        connection.closed().await;
    }
    assert_eq!(harness.response_count(400, "truncated_body"), 3);
    assert!(harness.events().await.is_empty());
}

/// The surplus bytes are parsed as a second, invalid request.
#[tokio::test]
async fn short_content_length_closes_connection() {
    let harness = Harness::start(Setup::default()).await;
    let mut connection = harness.connect().await;
    connection.send(&head("POST", PLAIN, &[("content-length", "4")])).await;
    connection.send(b"body\0and more\r\n\r\n").await;
    assert_eq!(connection.reply().await.status, 202);
    assert_eq!(connection.reply().await.status, 400);
    connection.closed().await;
    let events = harness.events().await;
    assert_eq!((events.len(), events[0].body.as_ref()), (1, b"body".as_slice()));
}

#[tokio::test]
async fn oversized_body_is_rejected_early() {
    let options = IntakeOptions { body_bytes_max: 1_000, ..Setup::default().options };
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;

    let mut with_expect = harness.connect().await;
    with_expect.send(&head("POST", PLAIN, &[("content-length", "1001"), ("expect", "100-continue")])).await;
    assert_eq!(with_expect.reply().await.status, 413, "no 100 Continue should be sent");

    let mut with_length = harness.connect().await;
    with_length.send(&request("POST", PLAIN, &[], &[b'x'; 300_000])).await;
    assert_eq!(with_length.reply().await.status, 413);
    with_length.send(&request("POST", PLAIN, &[], b"small")).await;
    assert_eq!(with_length.reply().await.status, 202, "the connection stays usable after the discard");

    let mut raw_request = head("POST", PLAIN, &[("transfer-encoding", "chunked")]);
    raw_request.extend(format!("{:x}\r\n", 1_000_000).into_bytes());
    raw_request.extend_from_slice(&[b'x'; 2_000]);
    let mut without_length = harness.connect().await;
    without_length.send(&raw_request).await;
    assert_eq!(without_length.reply().await.status, 413);

    let huge_length = head("POST", PLAIN, &[("content-length", "18446744073709551615")]);
    assert_eq!(harness.send(&huge_length).await.status, 431, "an out-of-range length fails header parsing");
    assert_eq!(harness.events().await.len(), 1);
}

#[tokio::test]
async fn expect_continue_is_supported() {
    let harness = Harness::start(Setup::default()).await;
    let mut connection = harness.connect().await;
    connection.send(&head("POST", PLAIN, &[("content-length", "4"), ("expect", "100-continue")])).await;
    assert_eq!(connection.reply().await.status, 100);
    connection.send(b"body").await;
    assert_eq!(connection.reply().await.status, 202);
}

#[tokio::test]
async fn only_post_is_allowed() {
    let harness = Harness::start(Setup::default()).await;
    for method in ["GET", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "PROPFIND"] {
        let reply = harness.send(&request(method, PLAIN, &[], b"")).await;
        assert_eq!((reply.status, reply.header("allow")), (405, Some("POST")), "{method}");
    }
    let mut connection = harness.connect().await;
    connection.send(b"HEAD /in/acme/plain HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    connection.shutdown_write().await;
    // A HEAD response has a content-length but no body, so `reply` cannot parse it.
    let text = connection.read_to_end().await;
    assert!(text.starts_with("HTTP/1.1 405 ") && text.ends_with("\r\n\r\n"), "{text}");
    assert!(harness.events().await.is_empty());
}

#[tokio::test]
async fn near_miss_path_returns_404_without_redirect() {
    let harness = Harness::start(Setup::default()).await;
    for path in
        ["/in/acme/plain/", "//in/acme/plain", "/in//acme/plain", "/in/acme//plain", "/in/acme/Plain", "/", "/in"]
    {
        let reply = harness.send(&request("POST", path, &[], b"body")).await;
        assert_eq!((reply.status, reply.header("location")), (404, None), "{path}");
    }
    let with_query = harness.send(&request("POST", "/in/acme/plain?tenant=other", &[], b"body")).await;
    assert_eq!(with_query.status, 202, "routing ignores the query");
    let absolute = harness.send(&request("POST", "http://elsewhere/in/acme/plain", &[], b"body")).await;
    assert_eq!(absolute.status, 202, "routing ignores the host");
}

#[tokio::test]
async fn hostile_signature_headers_return_401() {
    let harness = Harness::start(Setup::default()).await;
    let long = "0".repeat(HEAD_BYTES_MAX / 2);
    let valid = signature(b"body");
    let upper_name = ("X-HUB-SIGNATURE-256", valid.as_str());
    let hostile: [&[(&str, &str)]; 7] = [
        &[("x-hub-signature-256", &long)],
        &[("x-hub-signature-256", "sha256=\u{e9}\u{2028}")],
        &[("x-hub-signature-256", "")],
        &[("x-hub-signature-256", "sha256=zz")],
        &[("x-hub-signature-256", &valid), upper_name],
        &[("x-hub-signature-256", &valid), ("x-hub-signature-256", "sha256=00")],
        &[("x-hub-signature", &valid)],
    ];
    for headers in hostile {
        let headers = [&[("x-github-delivery", "d-1")], headers].concat();
        let reply = harness.send(&request("POST", "/in/acme/github", &headers, b"body")).await;
        assert_eq!((reply.status, reply.code().as_str()), (401, "unverified"), "{:.300}", format!("{headers:?}"));
    }
    assert!(harness.events().await.is_empty());
}

#[tokio::test]
async fn invalid_http_is_rejected_and_counted() {
    let mut harness = Harness::start(Setup::default()).await;
    // Send exactly the limit. Unread bytes could reset the connection before the response arrives.
    let mut oversized_head = b"POST /in/acme/plain HTTP/1.1\r\nx-endless: ".to_vec();
    oversized_head.resize(HEAD_BYTES_MAX, b'x');
    for (raw_request, status) in [
        (b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03 not http\r\n\r\n".to_vec(), 400),
        (b"POST /in/acme/plain HTTP/1.1\r\nbroken header\r\n\r\n".to_vec(), 400),
        (b"POST /in/acme/plain HTTP/1.1\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nxx".to_vec(), 400),
        (b"POST /in/acme/plain HTTP/1.1\r\ncontent-length: -1\r\n\r\n".to_vec(), 400),
        (b"POST /in/acme/plain HTTP/1.1\r\ntransfer-encoding: gzip\r\n\r\n".to_vec(), 400),
        (oversized_head, 431),
    ] {
        let mut connection = harness.connect().await;
        connection.send(&raw_request).await;
        assert_eq!(connection.reply().await.status, status, "{:.80}", String::from_utf8_lossy(&raw_request));
        connection.closed().await;
    }
    assert!(harness.events().await.is_empty());
    harness.shutdown().await;
    assert_eq!(harness.metric("forebay_intake_malformed_heads_total"), 6.0);
}

#[tokio::test]
async fn pipelined_responses_are_in_order() {
    let harness = Harness::start(Setup::default()).await;
    let mut connection = harness.connect().await;
    let pipelined = [webhook("d-1", b"{}"), request("GET", PLAIN, &[], b""), webhook("d-2", b"{}")].concat();
    connection.send(&pipelined).await;
    for status in [202, 405, 202] {
        assert_eq!(connection.reply().await.status, status);
    }
    assert_eq!(harness.events().await.len(), 2);
}

#[tokio::test]
async fn half_closed_client_receives_response() {
    let harness = Harness::start(Setup::default()).await;
    let mut connection = harness.connect().await;
    connection.send(&webhook("d-1", b"{}")).await;
    connection.shutdown_write().await;
    assert_eq!(connection.reply().await.status, 202);
    connection.closed().await;
}

#[tokio::test]
async fn http_1_0_connection_closes_after_response() {
    let harness = Harness::start(Setup::default()).await;
    let mut connection = harness.connect().await;
    connection.send(b"POST /in/acme/plain HTTP/1.0\r\ncontent-length: 4\r\n\r\nbody").await;
    assert_eq!(connection.reply().await.status, 202);
    connection.closed().await;
}
