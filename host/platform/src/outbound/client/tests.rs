use std::time::Duration;

use http_body_util::Full;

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
