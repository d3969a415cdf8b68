//! Tests of the HTTP transport against a loopback server.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use forebay_core::model::destination::Destination;
use forebay_core::model::pack::{GenerationNumber, SecretHeader};
use forebay_core::model::reading::ReaderOrigin;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::Env;
use forebay_platform::outbound::Client;
use forebay_platform::outbound::sink::{Sink, SinkResponse};
use forebay_platform::secrets::Secrets;
use forebay_tenants::{CredentialId, CredentialSpec, Tenants};
use tempfile::TempDir;

use super::*;

const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

fn write_secret(directory: &Path, contents: &str) {
    let pack_dir = directory.join(format!("{}.pack", pack()));
    std::fs::create_dir(&pack_dir).unwrap();
    let file = pack_dir.join("records-token");
    std::fs::write(&file, contents).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
}

fn reader_with_auth() -> Reader {
    let authorization = SecretHeader {
        name: http::header::AUTHORIZATION,
        prefix: "Bearer ".to_owned(),
        secret: "records-token".parse().unwrap(),
    };
    Reader { secret_headers: vec![authorization], timeout: Some(SHORT_DEADLINE), ..reader(10) }
}

fn request(reader: &Reader) -> ReadRequest {
    ReadRequest {
        method: Method::POST,
        host: reader.hosts.first().cloned(),
        path: "/records?a=1".parse().unwrap(),
        headers: HeaderMap::new(),
        body: Bytes::from_static(b"body"),
    }
}

fn origin(sink: &Sink) -> ReaderOrigin {
    let origin = format!("http://{}/proxy", sink.address).parse().unwrap();
    ReaderOrigin { pack: pack(), reader: None, origin }
}

/// Calls `sink`, or the manifest's host if it is `None`. `secret` is the content of the secret file.
async fn call(sink: Option<&Sink>, allowed: &[&str], secret: Option<&str>) -> Result<ReadResponse, ReadCallError> {
    let directory = TempDir::new().unwrap();
    if let Some(contents) = secret {
        write_secret(directory.path(), contents);
    }
    let secrets = Secrets::open(directory.path(), Env::system()).unwrap();
    let transport = HttpReadTransport::new(Client::allowing(allowed), secrets, sink.map(origin).into_iter().collect());
    let (reader, tenant, pack) = (reader_with_auth(), "acme".parse().unwrap(), pack());
    let call = ReaderCall { pack: &pack, tenant: &tenant, reader: &reader, request: request(&reader) };
    transport.call(call, deadline(LONG_DEADLINE)).await
}

async fn call_error(response: SinkResponse) -> ReadCallError {
    let sink = Sink::start(move |_| response.clone()).await;
    call(Some(&sink), &["127.0.0.0/8"], Some("token")).await.unwrap_err()
}

// GST-4: The host adds the secret, using its newest value.
#[tokio::test]
async fn call_uses_origin_override_and_newest_secret() {
    let mut sink =
        Sink::start(|_| SinkResponse::Raw("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\na=1".to_owned())).await;
    let response = call(Some(&sink), &["127.0.0.0/8"], Some("newest\nolder\n")).await.unwrap();
    assert_eq!((response.status, &response.body[..]), (StatusCode::OK, &b"a=1"[..]));
    let received = sink.next().await;
    assert_eq!(received.request_line, "POST /proxy/records?a=1 HTTP/1.1");
    assert_eq!(received.header("authorization"), Some("Bearer newest"));
    assert_eq!(received.header("host"), Some(sink.address.to_string().as_str()));
    assert_eq!(received.body, b"body");
}

#[tokio::test]
async fn missing_or_invalid_secret_fails_without_leaking() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let missing = call(Some(&sink), &["127.0.0.0/8"], None).await.unwrap_err();
    assert_eq!(missing.outcome, CallOutcome::NoSecret);
    assert!(missing.failure.message.contains("missing secret `records-token`"), "{}", missing.failure);
    let invalid = call(Some(&sink), &["127.0.0.0/8"], Some("hunter2\u{1}")).await.unwrap_err();
    assert!(!invalid.failure.message.contains("hunter2"), "{}", invalid.failure);
}

// GST-4
#[tokio::test]
async fn private_address_is_denied() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let denied = call(Some(&sink), &[], Some("token")).await.unwrap_err();
    assert_eq!((denied.outcome, denied.failure.class), (CallOutcome::Denied, FailureClass::ReadFailed { delay: None }));
    assert_eq!(denied.cause, SuspectedCause::Systemic);
}

#[tokio::test]
async fn oversized_slow_and_closed_responses_are_classified() {
    let flood =
        call_error(SinkResponse::Flood("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".to_owned())).await;
    assert_eq!(flood.outcome, CallOutcome::TooLarge);
    let drip = call_error(SinkResponse::Drip("HTTP/1.1 200 OK\r\ncontent-length: 1000\r\n\r\n".to_owned())).await;
    assert_eq!((drip.outcome, drip.failure.class.as_str()), (CallOutcome::TimedOut, "read_failed"));
    let hang = call_error(SinkResponse::Hang).await;
    assert_eq!(hang.outcome, CallOutcome::TimedOut);
    let closed = call_error(SinkResponse::Close).await;
    assert_eq!((closed.outcome, closed.failure.class.as_str()), (CallOutcome::ConnectionError, "read_failed"));
}

// GST-2: A bad key is isolated regardless of how its call fails.
#[tokio::test]
async fn provider_error_on_one_key_fails_only_its_events() {
    for (bad_key_response, class) in [
        (SinkResponse::status(500), "read_failed"),
        (SinkResponse::status(400), "read_rejected"),
        (SinkResponse::Close, "read_failed"),
        (SinkResponse::Truncated("HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\na=".to_owned()), "read_failed"),
        (SinkResponse::Hang, "read_failed"),
    ] {
        let sink = Sink::start(move |received| {
            let body = String::from_utf8_lossy(&received.body);
            let keys: Vec<&str> = body.split(',').collect();
            if keys.contains(&"bad") {
                return bad_key_response.clone();
            }
            let response = records(&keys);
            SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{response}", response.len()))
        })
        .await;
        let directory = TempDir::new().unwrap();
        let secrets = Secrets::open(directory.path(), Env::system()).unwrap();
        let transport =
            Arc::new(HttpReadTransport::new(Client::allowing(&["127.0.0.0/8"]), secrets, vec![origin(&sink)]));
        let keys = ["a", "b", "c", "bad", "d", "e"];
        let events = keys.map(|key| ("acme".parse().unwrap(), NOW, reads_for(&[key]))).to_vec();
        let flow = ReadingFlow::with_limits(100, LONG_DEADLINE);
        let generation = GenerationNumber(1);
        let results =
            read_all(&flow, generation, None, events, transport, Env::system(), deadline(BISECT_DEADLINE)).await;
        for (key, readings) in keys.into_iter().zip(results) {
            match readings {
                Ok(readings) => assert_eq!(readings[0].value, Some(Bytes::from(format!("of {key}")))),
                Err(failure) => assert_eq!((key, failure.class.as_str()), ("bad", class), "{failure}"),
            }
        }
    }
}

// CRD-1, CRD-3, CRD-6
#[tokio::test]
async fn destination_supplies_base_url_credential_and_rate_limit() {
    const TOKEN: &str = "secret-token";
    let fixture = forebay_store::testing::Fixture::new().await;
    let mut sink =
        Sink::start(|_| SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n{TOKEN}"))).await;
    let (client, secrets) =
        (Client::allowing(&["127.0.0.0/8"]), Secrets::open(fixture.directory.path(), fixture.env.clone()).unwrap());
    let mut api = Destination::new("api".parse().unwrap(), origin(&sink).origin);
    (api.access.credential, api.access.rate_limit) = ("api".parse().ok(), "1/h burst 2".parse().ok());
    let transport = crate::execute::DestinationTransport {
        tenants: Tenants::new(
            fixture.store.clone(),
            TenantDirectory::default(),
            secrets.clone(),
            client.clone().into(),
            fixture.env.clone(),
        ),
        http: HttpReadTransport::new(client, secrets, Vec::new()),
        destinations: tokio::sync::watch::channel(Arc::new([api].into_iter().collect())).1,
    };
    let (reader, tenant, pack) =
        (Reader { destination: "api".parse().ok(), ..reader(10) }, "acme".parse().unwrap(), pack());
    let call = |path: &str| {
        let request = ReadRequest { path: path.parse().unwrap(), ..request(&reader) };
        transport.call(ReaderCall { pack: &pack, tenant: &tenant, reader: &reader, request }, deadline(LONG_DEADLINE))
    };
    assert_eq!(call("/a").await.unwrap_err().outcome, CallOutcome::NoSecret);
    let id = CredentialId { tenant: "acme".parse().ok(), name: "api".parse().unwrap() };
    transport.tenants.credentials().set(&id, &CredentialSpec::Bearer { token: TOKEN.to_owned() }).await.unwrap();
    assert_eq!(call("/a").await.unwrap().body, "************");
    let received = sink.next().await;
    assert_eq!(received.request_line, "POST /proxy/a HTTP/1.1");
    assert_eq!(received.header("authorization"), Some("Bearer secret-token"));
    assert_eq!(call("/../a").await.unwrap_err().outcome, CallOutcome::Denied);
    let throttled = call("/a").await.unwrap_err();
    assert!(throttled.outcome == CallOutcome::Throttled && !throttled.failure.class.spends_budget());
}
