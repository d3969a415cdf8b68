//! Test harness that runs an intake server, and helpers for routes and requests.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_core::model::event::Event;
use forebay_core::model::pack::{
    AckResponse, Coalescing, FailedHeadPolicy, GuestLimits, Manifest, Ordering, QueueClassRule, ReusedKey, Route,
};
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::Verification;
use forebay_platform::env;
use forebay_platform::outbound::Client;
use forebay_platform::secrets::Secrets;
use forebay_store::testing::{Fixture, GENERATION, START, pack};
use forebay_store::{CLAIM_ROWS_MAX, ClaimRequest, EventFilter, PageRequest, Store};
use forebay_tenants::Tenants;
use hmac::{Hmac, KeyInit, Mac};
use http::HeaderName;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use sha2::Sha256;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::client::{Connection, Reply, request};
use crate::admit::Intake;
use crate::{ActiveGeneration, Apps, IntakeDeps, IntakeOptions, RejectionLog, RouteTable};

/// The time on the harness's manual clock.
pub(crate) const NOW: Timestamp = START;

/// The secret of the signed routes.
pub(super) const SECRET: &str = "It's a Secret to Everybody";

/// Returns a route with no verification or key rules.
pub(crate) fn plain_route(path: &str) -> Route {
    Route {
        path: path.parse().unwrap(),
        verification: Verification::Plain,
        event_list: None,
        dedup_key: None,
        reused_key: ReusedKey::NewEvent,
        event_type: None,
        header_aliases: Vec::new(),
        source_key: None,
        ordering: Ordering::None,
        coalescing: Coalescing::None,
        source_rules: SourceRules::NONE,
        failed_head: FailedHeadPolicy::DEFAULT,
        queue_class: QueueClassRule::DEFAULT,
        keep_headers: Vec::new(),
        app: None,
        signal: None,
        response: AckResponse::Receipt,
        handshake: None,
    }
}

/// Returns the route `name`, which uses the preset of that name and has the additional manifest `keys`.
pub(crate) fn preset_route(name: &str, keys: &str) -> Route {
    let route = format!("path = '{name}'\nverify = '{name}'\nsecret = 'github'\n{keys}");
    forebay_wasm::parse_manifest(&format!("name = 'p'\nversion = '1'\n[[routes]]\n{route}")).unwrap().routes.remove(0)
}

/// Returns a route that uses the `github` preset and is ordered by repository.
pub(super) fn github_route(path: &str) -> Route {
    let route = preset_route("github", "ordering = 'source'\nsource_key = { pointer = '/repository/id' }");
    Route { path: path.parse().unwrap(), ..route }
}

/// Returns a manifest with the given routes.
pub(crate) fn manifest(pack: &str, routes: Vec<Route>) -> Manifest {
    Manifest {
        name: pack.parse().unwrap(),
        version: "1.0.0".to_owned(),
        imports: Vec::new(),
        limits: GuestLimits::DEFAULT,
        routes,
        readers: Vec::new(),
        destinations: Vec::new(),
        settings: BTreeMap::new(),
        state: None,
        forward: None,
        schedules: Vec::new(),
        flows: Vec::new(),
        api: Default::default(),
        connections: Vec::new(),
    }
}

/// Returns the default options of a [`Harness`].
pub(crate) fn options() -> IntakeOptions {
    IntakeOptions {
        connections_max: 512,
        upload_bytes_max: 64 * 1024 * 1024,
        requests_max: 256,
        bytes_max: 64 * 1024 * 1024,
        tenants: tenants(&["acme"]),
        body_bytes_max: 1024 * 1024,
        deadline: Duration::from_secs(60),
        public_url: None,
        stand_in_key: None,
    }
}

/// Configuration of a [`Harness`].
pub(super) struct Setup {
    pub(super) routes: Vec<Route>,
    pub(super) secret: String,
    pub(super) options: IntakeOptions,
    pub(super) body_grace: Duration,
    /// The private networks that the host may call.
    pub(super) networks: &'static [&'static str],
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            routes: vec![github_route("github"), plain_route("plain")],
            secret: SECRET.to_owned(),
            options: options(),
            body_grace: crate::SHUTDOWN_BODY_GRACE,
            networks: &[],
        }
    }
}

/// A running intake server with its store and metrics.
pub(super) struct Harness {
    pub(super) address: SocketAddr,
    pub(super) store: Store,
    pub(super) stop: CancellationToken,
    pub(super) intake: Arc<Intake>,
    server_task: JoinHandle<()>,
    metrics: PrometheusHandle,
    pub(super) fixture: Fixture,
}

impl Harness {
    /// Claims all work items of `class` and returns their number.
    pub(super) async fn claim_class(&self, class: QueueClass) -> usize {
        let request =
            ClaimRequest { classes: QueueClasses::from_slice(&[class]), ..self.fixture.claim_request(CLAIM_ROWS_MAX) };
        self.store.leases().claim(request).await.unwrap().len()
    }

    pub(super) async fn start(setup: Setup) -> Self {
        let fixture = Fixture::new().await;
        let (store, env) = (fixture.store.clone(), fixture.env.clone());
        let secrets_dir = fixture.directory.path().join("secrets");
        fs::create_dir(&secrets_dir).unwrap();
        for name in ["github", "token"] {
            fs::write(secrets_dir.join(name), &setup.secret).unwrap();
        }
        let manifest = Arc::new(manifest(pack().as_str(), setup.routes));
        let active = ActiveGeneration { pack: pack(), number: GENERATION, manifest };
        let routes = RouteTable::empty();
        routes.replace(&setup.options.tenants, &[active]).unwrap();
        let secrets = Secrets::open(&secrets_dir, env.clone()).unwrap();

        let directory = setup.options.tenants.clone();
        let tenants = Tenants::new(
            store.clone(),
            directory,
            secrets.clone(),
            Client::allowing(setup.networks).into(),
            env.clone(),
        );
        let secrets = tenants.overlay(secrets);
        let apps = Apps::new(store.clone(), routes.clone(), tenants, env.clone());

        let recorder = PrometheusBuilder::new().build_recorder();
        let metrics = recorder.handle();
        let deps = IntakeDeps {
            store: store.clone(),
            routes,
            secrets,
            apps,
            parse_manifest: |text| forebay_wasm::parse_manifest(text).ok(),
            rejections: RejectionLog::default(),
            feeds: axum::Router::new(),
            env,
        };
        let intake = metrics::with_local_recorder(&recorder, || Intake::new(setup.options, deps));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let server_task = env::spawn("intake", intake.clone().serve(listener.into(), setup.body_grace, stop.clone()));
        Self { address, store, stop, intake, server_task, metrics, fixture }
    }

    /// Opens a connection to the server.
    pub(super) async fn connect(&self) -> Connection {
        Connection::open(self.address).await
    }

    /// Sends one request on a new connection.
    pub(super) async fn send(&self, request: &[u8]) -> Reply {
        let mut connection = self.connect().await;
        connection.send(request).await;
        connection.reply().await
    }

    /// Stops the server and waits for it to exit.
    pub(super) async fn shutdown(&mut self) {
        self.stop.cancel();
        (&mut self.server_task).await.unwrap();
    }

    /// Returns all stored events, newest first.
    pub(super) async fn events(&self) -> Vec<Event> {
        let page =
            self.store.queries().list_events(&EventFilter::default(), PageRequest { after: None, limit: 1_000 }).await;
        let mut events = Vec::new();
        for summary in page.unwrap().items {
            events.push(self.store.queries().event(summary.id).await.unwrap().unwrap().event);
        }
        events
    }

    /// Returns the number of responses with this status and reason.
    pub(super) fn response_count(&self, status: u16, reason: &str) -> u64 {
        self.metric(&format!(r#"forebay_intake_responses_total{{status="{status}",reason="{reason}"}}"#)) as u64
    }

    /// Returns the number of events that were stored with this anomaly.
    pub(super) fn anomaly_count(&self, name: &str) -> u64 {
        self.metric(&format!(r#"forebay_intake_anomalies_total{{anomaly="{name}"}}"#)) as u64
    }

    /// Returns the value of a metric, or zero if it is absent.
    pub(super) fn metric(&self, name: &str) -> f64 {
        let rendered = self.metrics.render();
        let value = rendered.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map_or(0.0, |value| value.parse().unwrap())
    }
}

/// Returns the GitHub signature header value for `body`.
pub(super) fn signature(body: &[u8]) -> String {
    signature_with(SECRET, body)
}

pub(super) fn signature_with(secret: &str, body: &[u8]) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).unwrap();
    mac.update(body);
    format!("sha256={}", HEXLOWER.encode(&mac.finalize().into_bytes()))
}

/// Returns the base64 HMAC-SHA-256 of `message`, without a prefix.
pub(super) fn base64_signature(message: &[u8]) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).unwrap();
    mac.update(message);
    data_encoding::BASE64.encode(&mac.finalize().into_bytes())
}

/// Serializes a signed GitHub webhook.
pub(super) fn webhook(id: &str, body: &[u8]) -> Vec<u8> {
    let signature = signature(body);
    let headers = [("x-github-delivery", id), ("x-hub-signature-256", &signature), ("x-github-event", "push")];
    request("POST", "/in/acme/github", &headers, body)
}

pub(super) fn header_name(name: &'static str) -> HeaderName {
    HeaderName::from_static(name)
}

pub(crate) fn tenants(names: &[&str]) -> TenantDirectory {
    names.iter().map(|name| (name.parse().unwrap(), 1)).collect()
}
