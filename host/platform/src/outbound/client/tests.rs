//! Tests of the HTTP client that buffers a whole response, up to a size limit.

use std::time::Duration;

use http_body_util::Full;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::env;
use crate::outbound::testing::{Sink, SinkResponse};

const BYTES_MAX: usize = 1024;
/// Long enough for a loaded machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);

async fn call(client: &Client, url: &str, timeout: Duration) -> Result<Response, CallFailure> {
    let request = Request::get(url).body(Full::default()).unwrap();
    client.call(None, request, BYTES_MAX, env::deadline(timeout)).await
}

async fn call_sink(reply: SinkResponse, timeout: Duration) -> Result<Response, CallFailure> {
    let sink = Sink::start(move |_| reply.clone()).await;
    call(&Client::allowing(&["127.0.0.0/8"]), &format!("http://{}/", sink.address), timeout).await
}

#[tokio::test]
async fn returns_status_headers_and_body() {
    let reply = SinkResponse::Raw("HTTP/1.1 207 Test\r\nx-a: 1\r\ncontent-length: 2\r\n\r\nok".to_owned());
    let response = call_sink(reply, LONG_TIMEOUT).await.unwrap();
    assert_eq!((response.status.as_u16(), &response.body[..]), (207, &b"ok"[..]));
    assert_eq!(response.headers["x-a"], "1");
}

#[tokio::test]
async fn untidy_head_is_read_up_to_a_limit_that_the_error_names() {
    let reply = |headers: &str| SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\n{headers}content-length : 2\r\n\r\nok"));
    let response = call_sink(reply("x a: 1\r\nx-b: 1\r\n 2\r\n"), LONG_TIMEOUT).await.unwrap();
    assert_eq!(response.headers["x-b"], "1 2");
    assert_eq!(response.body, "ok");
    let error = call_sink(reply(&"x-a: 1\r\n".repeat(256)), LONG_TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("256 headers"), "{error}");
}

#[tokio::test]
async fn body_in_an_unsupported_transfer_coding_is_not_returned() {
    let reply =
        |headers: &str| SinkResponse::Truncated(format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n2\r\nok\r\n0\r\n\r\n"));
    for headers in [
        "transfer-encoding: gzip, chunked",
        "transfer-encoding: gzip\r\ntransfer-encoding: chunked",
        "transfer-encoding: chunked, identity",
        "transfer-encoding: chunked\r\ntransfer-encoding: chunked",
        "transfer-encoding: identity\r\ncontent-length: 20",
    ] {
        let error = call_sink(reply(headers), LONG_TIMEOUT).await.expect_err(headers);
        assert!(error.to_string().contains("`transfer-encoding`"), "{headers}: {error}");
    }
    for headers in ["Transfer-Encoding : Chunked ", "transfer-encoding:\r\n chunked"] {
        assert_eq!(call_sink(reply(headers), LONG_TIMEOUT).await.unwrap().body, "ok", "{headers}");
    }
    let bodiless = SinkResponse::Raw("HTTP/1.1 304 Test\r\ntransfer-encoding: gzip, chunked\r\n\r\n".to_owned());
    assert_eq!(call_sink(bodiless, LONG_TIMEOUT).await.unwrap().body, "");
}

#[tokio::test]
async fn oversized_body_is_rejected() {
    let too_long = Err(CallFailure::TooLong { bytes_max: BYTES_MAX });
    let announced = SinkResponse::Raw("HTTP/1.1 200 Test\r\ncontent-length: 104857600\r\n\r\n".to_owned());
    assert_eq!(call_sink(announced, LONG_TIMEOUT).await.map(|_| ()), too_long);
    let flood = SinkResponse::Flood("HTTP/1.1 200 Test\r\ntransfer-encoding: chunked\r\n\r\n".to_owned());
    assert_eq!(call_sink(flood, LONG_TIMEOUT).await.map(|_| ()), too_long);
}

#[tokio::test]
async fn incomplete_response_is_an_error() {
    let drip = SinkResponse::Drip("HTTP/1.1 200 Test\r\ncontent-length: 1000\r\n\r\n".to_owned());
    assert_eq!(call_sink(drip, Duration::from_millis(100)).await.map(|_| ()), Err(CallFailure::TimedOut));
    assert_eq!(call_sink(SinkResponse::Hang, Duration::from_millis(100)).await.map(|_| ()), Err(CallFailure::TimedOut));
    let truncated = SinkResponse::Truncated("HTTP/1.1 200 Test\r\ncontent-length: 10\r\n\r\nxx".to_owned());
    assert!(matches!(call_sink(truncated, LONG_TIMEOUT).await, Err(CallFailure::Interrupted(_))));
}

#[tokio::test]
async fn private_addresses_and_redirects_are_not_followed() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let url = format!("http://{}/", sink.address);
    assert!(matches!(call(&Client::allowing(&[]), &url, LONG_TIMEOUT).await, Err(CallFailure::Denied(_))));
    assert!(matches!(call(&Client::allowing(&[]), "http://127.1/", LONG_TIMEOUT).await, Err(CallFailure::Denied(_))));
    let redirect = format!("HTTP/1.1 302 Test\r\nlocation: {url}\r\ncontent-length: 0\r\n\r\n");
    let response = call_sink(SinkResponse::Raw(redirect), LONG_TIMEOUT).await.unwrap();
    assert_eq!(response.status, StatusCode::FOUND);
}

// A new connection resolves the name again, which is how a DNS change takes effect.
#[tokio::test]
async fn busy_connection_is_eventually_replaced() {
    let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
    let (client, url) = (Client::allowing(&["127.0.0.0/8"]), format!("http://{}/", sink.address));
    let deadline = env::deadline(LONG_TIMEOUT);
    let mut peers = std::collections::HashSet::new();
    while peers.len() < 2 {
        assert!(!env::has_passed(deadline), "the connection was never replaced");
        call(&client, &url, LONG_TIMEOUT).await.unwrap();
        peers.insert(sink.next().await.peer);
    }
}

/// Whatever a server sends, a connection buffers a bounded amount. The connection is closed if it receives many more
/// bytes than the response data that they contain.
#[tokio::test]
async fn flood_that_carries_little_or_no_data_is_cut_off() {
    let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    for (name, flood) in [
        ("tiny chunks", "1\r\nx\r\n".repeat(200_000)),
        ("padded size", "0".repeat(2 << 20) + "1\r\nx\r\n"),
        ("blanks after a size", format!("1{}\r\nx\r\n", " ".repeat(2 << 20))),
    ] {
        let reply = SinkResponse::Raw(format!("{head}{flood}0\r\n\r\n"));
        let sink = Sink::start(move |_| reply.clone()).await;
        let request = Request::get(format!("http://{}/", sink.address)).body(Full::default()).unwrap();
        let client = Client::allowing(&["127.0.0.0/8"]);
        let result = client.call(None, request, usize::MAX, env::deadline(3 * LONG_TIMEOUT)).await;
        let result = result.map(|response| response.body.len());
        assert!(matches!(result, Err(CallFailure::Interrupted(_))), "{name}: {result:?}");
    }
}

#[tokio::test]
async fn body_in_short_lines_is_no_flood() {
    let lines = format!("20\r\n{}\r\n", "x".repeat(32)).repeat(30_000);
    let reply = SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{lines}0\r\n\r\n"));
    let sink = Sink::start(move |_| reply.clone()).await;
    let request = Request::get(format!("http://{}/", sink.address)).body(Full::default()).unwrap();
    let client = Client::allowing(&["127.0.0.0/8"]);
    let response = client.call(None, request, usize::MAX, env::deadline(3 * LONG_TIMEOUT)).await.unwrap();
    assert_eq!(response.body.len(), 32 * 30_000);
}

/// A connection is closed as soon as its request is aborted or times out.
#[tokio::test]
async fn server_that_does_not_read_cannot_keep_the_body_of_a_request_that_is_over() {
    for is_answered in [false, true] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::allowing(&["127.0.0.0/8"]);
        let channels = client.pool.dialer().channels();
        // More than the sockets can buffer.
        let body = Full::new(Bytes::from(vec![0; 32 << 20]));
        let request = Request::post(format!("http://{}/", listener.local_addr().unwrap())).body(body).unwrap();
        let mut call = Box::pin(client.call(None, request, BYTES_MAX, env::deadline(LONG_TIMEOUT)));
        let accept = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream
        };
        let mut stream = tokio::select! {
            result = &mut call => panic!("the call has ended early: {result:?}"),
            stream = accept => stream,
        };
        if is_answered {
            stream.write_all(b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            assert_eq!(call.as_mut().await.unwrap().status, StatusCode::PAYLOAD_TOO_LARGE);
        }
        drop(call);
        tokio::time::pause();
        env::sleep(Duration::from_secs(if is_answered { 60 } else { 1 })).await;
        tokio::time::resume();
        assert_eq!(channels.open(), 0, "answered: {is_answered}");
    }
}
