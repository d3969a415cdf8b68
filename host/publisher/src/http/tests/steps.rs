//! Tests of which responses go to a flow, and of how long they may take.

use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::step::StepResponse;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::outbound::Client;
use forebay_platform::secrets::Secrets;
use forebay_store::testing::{Fixture, tenant};
use forebay_tenants::{Author, Change, CredentialId, Tenants, Traffic};
use futures_util::future::join_all;
use serde_json::json;

use super::*;
use crate::blobs::{BlobOptions, Blobs};
use crate::objects::ObjectLocation;

fn step() -> StepCall {
    StepCall { method: Method::POST, response_bytes_max: 1 << 20, blob_bytes_max: 1 << 20, ..StepCall::default() }
}

/// Returns the access to the destination at `sink`, with a long bearer token.
async fn access_with_credential(sink: &Sink) -> Access {
    let fixture = Fixture::new().await;
    let secrets = Secrets::open(fixture.directory.path(), fixture.env.clone()).unwrap();
    let clients = Client::allowing(&[]).into();
    let tenants = Tenants::new(fixture.store, TenantDirectory::default(), secrets, clients, fixture.env);
    let id = CredentialId::new(Some(tenant()), "api".parse().unwrap());
    let spec = serde_json::from_value(json!({"type": "bearer", "token": "t".repeat(1_000)})).unwrap();
    tenants.credentials().submit(&id, Change::Replace(&spec), Author::Operator { force: false }).await.unwrap();
    let (_, mut destination) = setup(sink.address);
    destination.access.credential = Some(id.name);
    tenants.try_access(None, &tenant(), ConnectionNumber::FIRST, &destination, Traffic::Messages).unwrap()
}

/// Makes one attempt, and returns the response if it ends the step.
async fn final_response(sink: &Sink, access: &Access, step: StepCall) -> Option<StepResponse> {
    let (adapter, destination) = setup(sink.address);
    let payload = Payload { step: Some(step), ..payload() };
    let report = adapter.call(&destination, &tenant(), access, &[], payload, &no_deadline()).await;
    (report.result.outcome() == Outcome::Published).then(|| report.step_outcome.unwrap().unwrap())
}

#[tokio::test]
async fn allowed_status_goes_to_the_flow_at_once() {
    for status in [401, 429, 502, 503] {
        let sink = Sink::start(move |_| SinkResponse::status(status)).await;
        let access = access_with_credential(&sink).await;
        for (allow, expected) in [(vec![500], None), (vec![500, status], Some(status))] {
            let mut step = step();
            step.options.retries.allow = allow;
            assert_eq!(final_response(&sink, &access, step).await.map(|response| response.status), expected);
        }
    }
}

/// A flow can read the cookies that a response sets, unless the host has added a credential to the request.
#[tokio::test]
async fn only_the_credential_of_the_host_hides_a_401_or_a_cookie() {
    let sink = Sink::start(|request| {
        let head = match request.request_line.split(['?', ' ']).nth(1).unwrap() {
            path if path.ends_with("/denied") => "401 No",
            path if path.ends_with("/moved") => "307 Go\r\nlocation: /elsewhere",
            _ => "200 OK\r\nset-cookie: a=1\r\nset-cookie: b=2",
        };
        SinkResponse::Raw(format!("HTTP/1.1 {head}\r\ncontent-length: 0\r\n\r\n"))
    })
    .await;
    let with_credential = access_with_credential(&sink).await;
    let outside = format!("http://{}/elsewhere", sink.address);
    for (access, base, is_hidden) in
        [(&Access::default(), "", false), (&with_credential, "", true), (&with_credential, &outside, false)]
    {
        let send = async |path: &str| {
            let mut step = StepCall { path: format!("{base}{path}"), ..step() };
            step.options.hosts = vec!["127.0.0.1:*".parse().unwrap()];
            final_response(&sink, access, step).await
        };
        assert_eq!(send("/denied").await.is_none(), is_hidden);
        for path in ["/login", "/moved"].into_iter().take(if base.is_empty() { 2 } else { 1 }) {
            let cookies = send(path).await.unwrap().headers.into_iter().filter(|header| header.name == "set-cookie");
            assert_eq!(cookies.count(), if is_hidden { 0 } else { 2 }, "{base}{path}");
        }
    }
}

/// While a body is transferred, a step's timeout bounds the time without progress, not the total time.
#[tokio::test]
async fn response_may_outlast_the_timeout_unless_it_stalls() {
    /// A drip takes at least 5 ms for each byte.
    const BODY_BYTES: u64 = DEADLINE.as_millis() as u64 / 5 * 3 / 2;
    let fixture = Fixture::with_system_clock().await;
    let location = ObjectLocation::Directory(fixture.directory.path().join("blobs"));
    let options = BlobOptions {
        location,
        is_location_configured: true,
        disk_reserve_bytes: 0,
        data: fixture.directory.path().join("data"),
        database_url: None,
    };
    let blobs = Blobs::open(options, fixture.store.clone(), fixture.env.clone()).await.unwrap();
    let (_, run) = fixture.deliver("run", None).await;
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {BODY_BYTES}\r\n\r\n.");
    let received_bytes = async |response: SinkResponse, target: &str| {
        let sink = Sink::start(move |_| response.clone()).await;
        let access = access_with_credential(&sink).await;
        let (adapter, mut destination) = setup(sink.address);
        if target == "rule" {
            let rules = json!([{"statuses": [200], "pointer": "/error", "equals": ["busy"], "means": "transient"}]);
            destination.http_mut().unwrap().response_rules = serde_json::from_value(rules).unwrap();
        }
        let mut step = step();
        step.options.store = target == "blob";
        let payload = Payload { step: Some(step), work_item_id: Some(run), ..payload() };
        let adapter = adapter.with_blobs(Some(Arc::clone(&blobs)));
        let report = adapter.call(&destination, &tenant(), &access, &[], payload, &no_deadline()).await;
        let response = report.step_outcome.ok_or(report.result.outcome())?.unwrap();
        assert_eq!(response.blob.is_some(), target == "blob");
        Ok(response.blob.map_or(response.body.len() as u64, |blob| blob.size))
    };
    let cases = [SinkResponse::Drip(head.clone()), SinkResponse::Raw(head)]
        .into_iter()
        .flat_map(|response| ["body", "rule", "blob"].map(|target| received_bytes(response.clone(), target)));
    assert_eq!(join_all(cases).await, [vec![Ok(BODY_BYTES); 3], vec![Err(Outcome::Unknown); 3]].concat());
}

#[tokio::test]
async fn stalled_streams_of_one_tenant_do_not_delay_the_large_responses_of_another() {
    const MEMORY_BYTES: u64 = 2 << 20;
    let sink = Sink::start(|request| {
        let end = if request.request_line.contains("/stalled") { "" } else { "0\r\n\r\n" };
        let chunk = "x".repeat(0x40000);
        SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n40000\r\n{chunk}\r\n{end}"))
    })
    .await;
    let (adapter, destination) = setup(sink.address);
    let memory = FairSemaphore::new(MEMORY_BYTES as usize, TenantDirectory::default());
    let adapter = HttpAdapter { response_memory: Arc::clone(&memory), ..adapter };
    let destination =
        Destination { deadline: Duration::from_secs(600), write_deadline: Duration::from_secs(600), ..destination };
    let call = async |tenant: &str, path: &str| {
        let payload = Payload { step: Some(StepCall { path: path.to_owned(), ..step() }), ..payload() };
        let report = adapter
            .call(&destination, &tenant.parse().unwrap(), &Access::default(), &[], payload, &no_deadline())
            .await;
        report.result.outcome()
    };
    let others = async {
        while memory.held() < MEMORY_BYTES {
            env::sleep(Duration::from_millis(5)).await;
        }
        join_all(["b", "b", "b", "c"].map(|tenant| call(tenant, "/whole"))).await
    };
    tokio::select! {
        outcomes = join_all([(); 8].map(|()| call("a", "/stalled"))) => panic!("the streams have ended: {outcomes:?}"),
        outcomes = others => assert!(outcomes.iter().all(|outcome| *outcome == Outcome::Published), "{outcomes:?}"),
    }
}
