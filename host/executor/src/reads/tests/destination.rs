//! Tests of the HTTP transport against a loopback server.

use forebay_api::CredentialSpec;
use forebay_core::model::account::AccountStamp;
use forebay_core::model::destination::Destination;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::Env;
use forebay_platform::outbound::Client;
use forebay_platform::outbound::testing::{Sink, SinkResponse};
use forebay_platform::secrets::Secrets;
use forebay_store::testing::Fixture;
use forebay_tenants::{Author, Change, CredentialId, Tenants};

use super::*;

const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);
const LOOPBACK: &[&str] = &["127.0.0.0/8"];

fn destination(sink: &Sink) -> Destination {
    Destination::new("api".parse().unwrap(), format!("http://{}/proxy", sink.address).parse().unwrap())
}

fn transport(fixture: &Fixture, destination: Destination, allowed: &[&str]) -> DestinationTransport {
    let client = Client::allowing(allowed);
    let secrets = Secrets::open(fixture.directory.path(), fixture.env.clone()).unwrap();
    let directory = TenantDirectory::default();
    DestinationTransport {
        tenants: Tenants::new(fixture.store.clone(), directory, secrets, client.clone().into(), fixture.env.clone()),
        destinations: tokio::sync::watch::channel(Arc::new([destination].into_iter().collect())).1,
        client,
        env: fixture.env.clone(),
    }
}

async fn call(transport: &DestinationTransport, reader: &Reader, path: &str) -> Result<ReadResponse, ReadCallError> {
    call_for(transport, reader, path, &AccountStamp::default()).await
}

async fn call_for(
    transport: &DestinationTransport,
    reader: &Reader,
    path: &str,
    accounts: &AccountStamp,
) -> Result<ReadResponse, ReadCallError> {
    let path = path.parse().unwrap();
    let request = ReadRequest { method: Method::POST, path, headers: HeaderMap::new(), body: "body".into() };
    transport
        .call(
            ReaderCall { tenant: &"acme".parse().unwrap(), connection_run: None, accounts, reader, request },
            deadline(LONG_DEADLINE),
        )
        .await
}

async fn call_error(response: SinkResponse) -> ReadCallError {
    let sink = Sink::start(move |_| response.clone()).await;
    let fixture = Fixture::new().await;
    let reader = Reader { timeout: Some(SHORT_DEADLINE), ..reader(10) };
    call(&transport(&fixture, destination(&sink), LOOPBACK), &reader, "/records").await.unwrap_err()
}

#[tokio::test]
async fn read_of_an_old_run_does_not_reach_the_new_account() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new().await;
    let mut api = destination(&sink);
    api.access.credential = Some("crm".parse().unwrap());
    let (transport, reader) = (transport(&fixture, api.clone(), LOOPBACK), reader(10));
    let credentials = transport.tenants.credentials();
    let id = |tenant: Option<&str>| CredentialId::new(tenant.map(|name| name.parse().unwrap()), "crm".parse().unwrap());
    let set = async |tenant, spec| {
        let spec: CredentialSpec = serde_json::from_value(spec).unwrap();
        credentials.submit(&id(tenant), Change::Replace(&spec), Author::Operator { force: false }).await.unwrap();
    };
    let url = "https://localhost:9/oauth";
    set(None, serde_json::json!({"type": "oauth2", "authorize_url": url, "token_url": url, "client_id": "c"})).await;
    let mut old = AccountStamp::default();
    for (account, expected) in [("7", None), ("7", None), ("8", Some(FailureClass::AccountChanged))] {
        set(Some("acme"), serde_json::json!({"type": "connection", "access_token": "t", "account": account})).await;
        transport.tenants.bind(&"acme".parse().unwrap(), &api, &mut old).unwrap();
        let result = call_for(&transport, &reader, "/records", &old).await;
        assert_eq!(result.err().map(|error| error.failure.class), expected);
        credentials.remove(&id(Some("acme")), forebay_tenants::Removal::Forced).await.unwrap();
    }
}

#[tokio::test]
async fn absolute_url_must_be_below_the_base_url() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new().await;
    let (transport, reader) = (transport(&fixture, destination(&sink), LOOPBACK), reader(10));
    let url = |path: &str| format!("http://{}{path}", sink.address);
    assert_eq!(call(&transport, &reader, &url("/other")).await.unwrap_err().outcome, CallOutcome::Denied);
    assert_eq!(call(&transport, &reader, &url("/proxy/records")).await.unwrap().status, 200);
}

#[tokio::test]
async fn private_address_and_unknown_destination_are_denied() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let fixture = Fixture::new().await;
    for (name, allowed) in [("api", &[][..]), ("unknown", LOOPBACK)] {
        let reader = Reader { destination: name.parse().unwrap(), ..reader(10) };
        let denied = call(&transport(&fixture, destination(&sink), allowed), &reader, "/records").await.unwrap_err();
        assert_eq!((denied.outcome, denied.cause), (CallOutcome::Denied, SuspectedCause::Systemic));
        assert_eq!(denied.failure.class, FailureClass::ReadFailed { delay: None });
    }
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

/// A response that a rule has classified is treated like the corresponding status.
#[tokio::test]
async fn response_rules_keep_an_error_from_the_guest() {
    let sink = Sink::start(|request| {
        let code = request.request_line.split([' ', '/']).nth(3).unwrap();
        let body = format!(r#"{{"error":"{code}"}}"#);
        SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
    })
    .await;
    let rules = ["unauthorized", "throttled", "transient", "refused"]
        .map(|means| serde_json::json!({"statuses": [200], "pointer": "/error", "equals": [means], "means": means}));
    let mut api = destination(&sink);
    api.http_mut().unwrap().response_rules = serde_json::from_value(rules.into()).unwrap();
    let fixture = Fixture::new().await;
    let (transport, reader) = (transport(&fixture, api, LOOPBACK), reader(10));
    for (path, outcome) in [
        ("/unauthorized", CallOutcome::Unauthorized),
        ("/throttled", CallOutcome::Throttled),
        ("/transient", CallOutcome::Unavailable),
    ] {
        let error = call(&transport, &reader, path).await.unwrap_err();
        assert_eq!((error.outcome, error.failure.class.as_str()), (outcome, "read_failed"));
    }
    assert_eq!(call(&transport, &reader, "/refused").await.unwrap().body, r#"{"error":"refused"}"#);
    assert_eq!(call(&transport, &reader, "/other").await.unwrap().body, r#"{"error":"other"}"#);
}

/// A bad key is isolated regardless of how its call fails.
#[tokio::test]
async fn provider_error_on_one_key_fails_only_its_events() {
    let fixture = Fixture::new().await;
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
        let transport = Arc::new(transport(&fixture, destination(&sink), LOOPBACK));
        let keys = ["a", "b", "c", "bad", "d", "e"];
        let events = keys.map(|key| ("acme".parse().unwrap(), NOW, reads_for(&[key]))).to_vec();
        let flow = ReadingFlow::with_limits(100, LONG_DEADLINE);
        let generation = GenerationNumber(1);
        let results =
            read_all(&flow, generation, None, events, transport, Env::system(), Deadline::after(BISECT_DEADLINE)).await;
        for (key, readings) in keys.into_iter().zip(results) {
            match readings {
                Ok(readings) => assert_eq!(readings[0].value, Some(Bytes::from(format!("of {key}")))),
                Err(failure) => assert_eq!((key, failure.class.as_str()), ("bad", class), "{failure}"),
            }
        }
    }
}

#[tokio::test]
async fn destination_supplies_base_url_credential_and_rate_limit() {
    const TOKEN: &str = "secret-token";
    let fixture = Fixture::new().await;
    let mut sink =
        Sink::start(|_| SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n{TOKEN}"))).await;
    let mut api = destination(&sink);
    api.access.credential = "api".parse().ok();
    api.access.rate_limit = "3/h burst 2".parse().ok();
    let transport = transport(&fixture, api, LOOPBACK);
    let reader = reader(10);
    let call = |path| call(&transport, &reader, path);
    assert_eq!(call("/a").await.unwrap_err().outcome, CallOutcome::NoCredential);
    let id = CredentialId::new("acme".parse().ok(), "api".parse().unwrap());
    let spec = CredentialSpec::Bearer { token: TOKEN.to_owned() };
    transport
        .tenants
        .credentials()
        .submit(&id, Change::Replace(&spec), Author::Operator { force: false })
        .await
        .unwrap();
    assert_eq!(call("/a").await.unwrap().body, "************");
    let received = sink.next().await;
    assert_eq!(received.request_line, "POST /proxy/a HTTP/1.1");
    assert_eq!(received.header("authorization"), Some("Bearer secret-token"));
    assert_eq!(received.header("host"), Some(sink.address.to_string().as_str()));
    assert_eq!(received.body, b"body");
    assert_eq!(call("/../a").await.unwrap_err().outcome, CallOutcome::Denied);
    let throttled = call("/a").await.unwrap_err();
    assert!(throttled.outcome == CallOutcome::Throttled && !throttled.failure.class.spends_budget());
}

#[tokio::test]
async fn redirect_is_followed_only_below_the_base_url() {
    let sink = Sink::start(|request| {
        let head = match request.request_line.split(' ').nth(1).unwrap().strip_prefix("/proxy/to") {
            Some(location) => format!("307 Moved\r\nlocation: {location}"),
            None => "200 OK".to_owned(),
        };
        let body = String::from_utf8_lossy(&request.body);
        SinkResponse::Raw(format!("HTTP/1.1 {head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
    })
    .await;
    let fixture = Fixture::new().await;
    let transport = transport(&fixture, destination(&sink), LOOPBACK);
    assert_eq!(call(&transport, &reader(10), "/to/proxy/a").await.unwrap().body, "body");
    assert_eq!(call(&transport, &reader(10), "/to/other").await.unwrap_err().outcome, CallOutcome::Redirected);
}
