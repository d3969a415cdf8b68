//! Runs the cases in each preset's file, and sends arbitrary signed bodies to every preset.

use std::collections::BTreeMap;

use data_encoding::{BASE64, HEXLOWER};
use forebay_api::Encoding;
use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::{Algorithm, TimestampLocation, Verification};
use forebay_platform::secrets::Secret;
use forebay_store::{EventDetail, EventFilter, PageRequest};
use forebay_wasm::PRESETS;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::TestRunner;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::client::request;
use super::fixture::{Harness, NOW, Setup, preset_route};
use super::jwt::{Key, claims};
use crate::verify::tests::Signer;
use crate::{IntakeOptions, STAND_IN_KEY_ID, signed_form};

const PUBLIC_URL: &str = "https://hooks.example";

#[derive(Deserialize)]
struct PresetFile {
    sources: Vec<String>,
    sender: Sender,
    cases: Vec<Case>,
}

/// How the provider signs. It is stated separately from the route, so that a mistake in either fails the test.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Sender {
    /// Template of the signed bytes, with `{body}` or `{form}`, `{url}`, `{id}`, and `{seconds}` or, in RFC
    /// 3339, `{time}`.
    signs: String,
    /// Templates of the authentication headers, which can also use `{hex}`, `{base64}`, `{jwt}` and `{secret}`.
    auth: BTreeMap<String, String>,
    /// Template of the query, with its `?`.
    #[serde(default)]
    query: String,
    /// The expected acknowledgement.
    status: u16,
}

/// One request. The cases of a file run in order against one store, and can override the fields of [`Sender`].
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct Case {
    name: String,
    method: Option<String>,
    id: String,
    /// How far `{seconds}` is in the past.
    age_seconds: i64,
    signs: Option<String>,
    auth: Option<BTreeMap<String, String>>,
    query: Option<String>,
    headers: BTreeMap<String, String>,
    /// It can have `{hex}` if the signature does not cover it.
    body: String,
    status: Option<u16>,
    /// The type of each new Event, or `""` if it has none.
    events: Vec<String>,
    /// The anomalies of the new Events.
    anomalies: Vec<String>,
}

/// A simulated provider and the intake server that it sends to.
struct Provider {
    file: PresetFile,
    path: String,
    batches: bool,
    algorithm: Algorithm,
    signer: Signer,
    issuer: Key,
    secret: String,
    harness: Harness,
}

impl Provider {
    async fn start(name: &str, text: &str) -> Self {
        let route = preset_route(name, "");
        let batches = route.event_list.as_ref().is_some_and(|list| list.pointer.is_empty());
        let algorithm = if let Verification::Signature { scheme, .. } = &route.verification {
            scheme.algorithm
        } else {
            Algorithm::HMAC_SHA256
        };
        let (signer, secret) = Signer::new(algorithm);
        let issuer = Key::new(STAND_IN_KEY_ID);
        let options = IntakeOptions {
            stand_in_key: Some(issuer.point()),
            public_url: Some(PUBLIC_URL.to_owned()),
            ..Setup::default().options
        };
        let harness =
            Harness::start(Setup { routes: vec![route], secret: secret.clone(), options, ..Setup::default() }).await;
        Self {
            file: toml::from_str(text).unwrap(),
            path: format!("/in/acme/{name}"),
            batches,
            algorithm,
            signer,
            issuer,
            secret,
            harness,
        }
    }

    fn render(&self, template: &str, case: &Case) -> String {
        let seconds = NOW.as_millis() / 1_000 - case.age_seconds;
        template
            .replace("{seconds}", &seconds.to_string())
            .replace("{time}", &Timestamp::from_millis(seconds * 1_000).to_string().replace(".000", ""))
            .replace("{url}", &format!("{PUBLIC_URL}{}", self.path))
            .replace("{id}", &case.id)
            .replace("{secret}", &self.secret)
    }

    /// Signs and sends `body`, and returns the response status.
    async fn send(&self, case: &Case, body: &[u8]) -> u16 {
        let template = self.render(case.signs.as_ref().unwrap_or(&self.file.sender.signs), case);
        let (marker, content) =
            if template.contains("{form}") { ("{form}", signed_form(body)) } else { ("{body}", body.to_vec()) };
        let message = template.split(marker).map(str::as_bytes).collect::<Vec<_>>().join(content.as_slice());
        let signature = self.signer.sign(self.algorithm, &Secret::new(self.secret.as_bytes()), &[message.into()]);
        let (hex, base64) = (HEXLOWER.encode(&signature), BASE64.encode(&signature));
        let mut headers = case.headers.clone();
        for (name, value) in case.auth.as_ref().unwrap_or(&self.file.sender.auth) {
            let mut value = self.render(value, case).replace("{hex}", &hex).replace("{base64}", &base64);
            if value.contains("{jwt}") {
                let claims =
                    claims(&self.render("{url}", case), &self.secret, NOW.as_millis() / 1_000 - case.age_seconds);
                value = value.replace("{jwt}", &self.issuer.sign(&claims));
            }
            headers.insert(name.clone(), value);
        }
        let headers: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let query = self.render(case.query.as_ref().unwrap_or(&self.file.sender.query), case).replace(' ', "%20");
        let body = if case.body.contains("{hex}") {
            self.render(&case.body, case).replace("{hex}", &hex).into_bytes()
        } else {
            body.to_vec()
        };
        let method = case.method.as_deref().unwrap_or("POST");
        self.harness.send(&request(method, &format!("{}{query}", self.path), &headers, &body)).await.status
    }

    /// Returns all events, oldest first.
    async fn events(&self) -> Vec<EventDetail> {
        let store = &self.harness.store;
        let page =
            store.queries().list_events(&EventFilter::default(), PageRequest { after: None, limit: 1_000 }).await;
        let mut events = Vec::new();
        for summary in page.unwrap().items.iter().rev() {
            events.push(store.queries().event(summary.id).await.unwrap().unwrap());
        }
        events
    }
}

#[tokio::test]
async fn preset_cases_pass() {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../wasm/presets")).unwrap();
    assert_eq!(files.count(), PRESETS.len(), "every file must be listed in `PRESETS`");
    for (name, text) in PRESETS {
        let provider = Provider::start(name, text).await;
        assert!(!provider.file.sources.is_empty() && !provider.file.cases.is_empty(), "{name}");
        let mut known = 0;
        for case in &provider.file.cases {
            let context = format!("{name}: {}", case.name);
            let status = provider.send(case, provider.render(&case.body, case).as_bytes()).await;
            assert_eq!(status, case.status.unwrap_or(provider.file.sender.status), "{context}");
            let events = provider.events().await.split_off(known);
            known += events.len();
            let types: Vec<_> =
                events.iter().map(|detail| detail.event.event_type.as_deref().unwrap_or_default()).collect();
            assert_eq!(types, case.events, "{context}");
            let anomalies: Vec<_> =
                events.iter().flat_map(|event| event.anomalies.iter()).map(Anomaly::as_str).collect();
            assert_eq!(anomalies, case.anomalies, "{context}");
        }
    }
}

#[tokio::test]
async fn shopify_event_keeps_its_action_and_handle() {
    let (name, text) = PRESETS.iter().find(|(name, _)| *name == "shopify").unwrap();
    let provider = Provider::start(name, text).await;
    let sent = [("shopify-action", "delete"), ("shopify-handle", "products")];
    let headers = BTreeMap::from(sent.map(|(name, value)| (name.to_owned(), value.to_owned())));
    assert_eq!(provider.send(&Case { headers, ..Case::default() }, b"{}").await, 202);
    let events = provider.events().await;
    assert_eq!(events.len(), 1);
    for (name, value) in sent {
        let kept = events[0].event.headers.iter().find(|header| header.name == name);
        assert_eq!(kept.map(|header| &header.value[..]), Some(value.as_bytes()), "{name}");
    }
}

/// Generates bytes, forms and JSON. The JSON has the members that presets read, with odd and colliding values.
fn bodies() -> impl Strategy<Value = Vec<u8>> {
    let odd = ["null", "7", "1e999", "[]", r#""""#, r#""a ""#, r#""\u0000""#, r#""\ud800""#, r#"{"id":7,"type":7}"#];
    let value = prop_oneof![9 => select(odd.to_vec()).prop_map(str::to_owned), 1 => "\"€{200}\""];
    let object = (value.clone(), value.clone(), 0..3).prop_map(|(id, kind, attempt)| {
        let ids = ["id", "event_id", "sg_event_id"].map(|name| format!(r#""{name}":{id},"#));
        let kinds = ["type", "event", "topic", "subscriptionType"].map(|name| format!(r#""{name}":{kind},"#));
        format!(r#"{{{}{}"attemptNumber":{attempt}}}"#, ids.concat(), kinds.concat())
    });
    let array = prop::collection::vec(prop_oneof![object.clone(), value], 0..4)
        .prop_map(|elements| format!("[{}]", elements.join(",")));
    let text =
        prop_oneof![4 => object, 3 => array, 1 => "(payload|command)=[a-f%+]{0,8}&trigger_id=[12]?", 1 => "\\[{0,300}"];
    prop_oneof![4 => text.prop_map(String::into_bytes), 1 => prop::collection::vec(any::<u8>(), 0..200)]
}

async fn assert_acknowledged_and_retrievable(name: &str, text: &str, mut bodies: Vec<Vec<u8>>) {
    // Anyone can get a token signed by X's handshake, so its signature authenticates nothing.
    if let Some(handshake) = preset_route(name, "").handshake {
        bodies.retain(|body| crate::handshake::may_deliver(&handshake, body));
    }
    // If the time of signing is in the body, only an object that has it is authentic.
    if let Verification::Signature { scheme, .. } = preset_route(name, "").verification
        && let Some(TimestampLocation::Pointer(pointer)) = scheme.timestamp.map(|rule| rule.location)
    {
        bodies.retain(|body| body.starts_with(br#"{"id":"#));
        for body in &mut bodies {
            *body = [format!(r#"{{"{}":{},"#, &pointer[1..], NOW.as_millis()).as_bytes(), &body[1..]].concat();
        }
    }
    let provider = Provider::start(name, text).await;
    for (index, body) in bodies.iter().enumerate() {
        // Header keys are alternately reused and missing.
        let headers = if index % 2 == 0 { provider.file.cases[0].headers.clone() } else { BTreeMap::new() };
        let case = Case { id: (index % 4).to_string(), headers, ..Case::default() };
        assert_eq!(provider.send(&case, body).await, provider.file.sender.status, "{name}");
    }
    let mut stored = Vec::new();
    for detail in provider.events().await {
        stored.push(detail.event.body);
        stored.extend(detail.variants.into_iter().map(|variant| match variant.body.encoding {
            Encoding::Utf8 => variant.body.data.into(),
            Encoding::Base64 => data_encoding::BASE64.decode(variant.body.data.as_bytes()).unwrap().into(),
        }));
    }
    for body in &bodies {
        let expected = match serde_json::from_slice::<Vec<&RawValue>>(body) {
            Ok(list) if provider.batches && !list.is_empty() => list.iter().map(|raw| raw.get().as_bytes()).collect(),
            Ok(_) | Err(_) => vec![body.as_slice()],
        };
        for bytes in expected {
            assert!(stored.iter().any(|body| body == bytes), "{name} lost {}", bytes.escape_ascii());
        }
    }
}

mod slow {
    use super::*;

    /// An authenticated request within the size limits is stored and acknowledged, or gets a retryable `503`. Its
    /// content is never a reason to reject it.
    #[test]
    fn any_signed_body_is_acknowledged_and_retrievable() {
        let cases = std::env::var("PROPTEST_CASES").map_or(1, |cases| cases.parse().unwrap());
        // A body that lacks its signature is not authentic.
        for (name, text) in PRESETS.iter().filter(|(name, _)| !preset_route(name, "").verification.is_single_use()) {
            let config =
                ProptestConfig { cases, max_shrink_iters: 64, failure_persistence: None, ..ProptestConfig::default() };
            let result = TestRunner::new(config).run(&prop::collection::vec(bodies(), 32), |bodies| {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                runtime.block_on(assert_acknowledged_and_retrievable(name, text, bodies));
                Ok(())
            });
            result.unwrap();
        }
    }
}
