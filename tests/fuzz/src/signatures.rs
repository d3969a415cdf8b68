//! Fuzzes the verification of webhook signatures for every preset, against a sender that is implemented here.
//!
//! The input is a line with a preset, a line with header templates as in the preset's `[sender]` table, and a body.
//! The templates give the fuzzer a genuine signature to build headers around.
//!
//! - What the provider sends is accepted, whatever the body.
//! - No headers are accepted unless they contain the genuine signature.
//! - No headers are accepted with another key, with another body, or outside the timestamp window.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use forebay_admission::{Sample, form_payload};
use forebay_core::model::pack::Route;
use forebay_core::model::verification::{
    Algorithm, KeyFormat, SignatureHash, SignatureScheme, TimestampLocation, Verification,
};
use forebay_platform::secrets::Secret;
use forebay_wasm::PRESETS;
use percent_encoding::percent_decode;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};

use crate::{NOW, Subject, parse_headers, route, sample, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const URL: &str = "https://hooks.example/in/n/r";
/// Intake does not verify forms with more fields.
const FORM_FIELDS_MAX: usize = 1_024;

/// The presets whose signature or shared token is in a header.
static PROVIDERS: LazyLock<BTreeMap<&str, Provider>> = LazyLock::new(|| {
    let all = PRESETS.iter().map(|(name, text)| (*name, Provider::new(name, text)));
    all.filter(|(_, provider)| ["{hex}", "{base64}", "{secret}"].iter().any(|&key| provider.headers.contains(key)))
        .collect()
});

struct Provider {
    route: Route,
    /// Template of the signed message.
    signs: String,
    /// Templates of the headers, as `name:value` separated by `|`.
    headers: String,
}

impl Provider {
    fn new(name: &str, preset: &str) -> Self {
        let sender = &preset.parse::<toml::Table>().unwrap()["sender"];
        let headers = sender["auth"].as_table().unwrap().iter();
        let headers: Vec<_> = headers.map(|(name, value)| format!("{name}:{}", value.as_str().unwrap())).collect();
        Self {
            route: route(&format!("verify = '{name}'\nsecret = 's'")),
            signs: render(sender["signs"].as_str().unwrap()),
            headers: headers.join("|"),
        }
    }

    fn scheme(&self) -> Option<&SignatureScheme> {
        if let Verification::Signature { scheme, .. } = &self.route.verification { Some(scheme) } else { None }
    }

    /// Returns `true` if the time of signing is in the body, so that not every body is genuine.
    fn has_time_in_body(&self) -> bool {
        let rule = self.scheme().and_then(|scheme| scheme.timestamp.as_ref());
        rule.is_some_and(|rule| matches!(rule.location, TimestampLocation::Pointer(_)))
    }

    fn message(&self, body: &[u8]) -> Vec<u8> {
        let (marker, content) = if self.signs.contains("{form}") {
            ("{form}", signed_fields(body))
        } else {
            let payload = form_payload(body).filter(|_| self.route.verification.signs_payload());
            ("{body}", payload.unwrap_or_else(|| body.to_vec()))
        };
        self.signs.split(marker).map(str::as_bytes).collect::<Vec<_>>().join(content.as_slice())
    }

    /// Returns the secret that the host needs, and the signature. Different seeds give different keys.
    fn sign(&self, seed: u8, body: &[u8]) -> (String, Vec<u8>) {
        let (secret, message) = (HEXLOWER.encode(&[seed; 16]), self.message(body));
        match self.scheme().map_or(Algorithm::HMAC_SHA256, |scheme| scheme.algorithm) {
            Algorithm::Hmac { hash, key } => {
                let algorithm = match hash {
                    SignatureHash::Sha1 => hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
                    SignatureHash::Sha256 => hmac::HMAC_SHA256,
                    SignatureHash::Sha512 => hmac::HMAC_SHA512,
                };
                let signature = hmac::sign(&hmac::Key::new(algorithm, secret.as_bytes()), &message).as_ref().to_vec();
                match key {
                    KeyFormat::Raw => (secret, signature),
                    KeyFormat::StandardWebhooks => (format!("whsec_{}", BASE64.encode(secret.as_bytes())), signature),
                }
            }
            Algorithm::Ed25519 => {
                let pair = Ed25519KeyPair::from_seed_unchecked(secret.as_bytes()).unwrap();
                (HEXLOWER.encode(pair.public_key().as_ref()), pair.sign(&message).as_ref().to_vec())
            }
            Algorithm::EcdsaP256 => {
                let (algorithm, random) = (&ECDSA_P256_SHA256_ASN1_SIGNING, SystemRandom::new());
                let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
                let pair = EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap();
                (BASE64.encode(pair.public_key().as_ref()), pair.sign(&random, &message).unwrap().as_ref().to_vec())
            }
        }
    }
}

/// Concatenates the distinct fields of a form in sorted order. They need not be UTF-8.
fn signed_fields(body: &[u8]) -> Vec<u8> {
    let spaced = Vec::from_iter(body.iter().map(|&byte| if byte == b'+' { b' ' } else { byte }));
    let mut fields = BTreeSet::new();
    for field in spaced.split(|byte| *byte == b'&') {
        let mut halves = field.splitn(2, |byte| *byte == b'=').map(|half| Vec::from_iter(percent_decode(half)));
        fields.insert([halves.next().unwrap_or_default(), halves.next().unwrap_or_default()]);
    }
    fields.into_iter().flatten().flatten().collect()
}

fn render(template: &str) -> String {
    let timed =
        template.replace("{seconds}", &(NOW.as_millis() / 1_000).to_string()).replace("{time}", &NOW.to_string());
    timed.replace("{url}", URL).replace("{id}", "1")
}

fn check(input: &[u8]) -> bool {
    let Some(([preset, headers], body)) = split_lines(input) else { return false };
    let Some(provider) = PROVIDERS.get(preset) else { return false };
    let (secret, signature) = provider.sign(1, body);
    let (hex, base64) = (HEXLOWER.encode(&signature), BASE64.encode(&signature));
    let fill =
        |text: &str| render(text).replace("{hex}", &hex).replace("{base64}", &base64).replace("{secret}", &secret);
    let accepts = |headers: &str, body: &[u8], secret: &str, received_at| {
        let request = Sample { received_at, ..sample(&provider.route, parse_headers(headers), body) };
        request.is_authentic(URL, &[Secret::new(secret.as_bytes())])
    };

    if body.split(|byte| *byte == b'&').count() <= FORM_FIELDS_MAX && !provider.has_time_in_body() {
        assert!(accepts(&fill(&provider.headers), body, &secret, NOW), "rejected a genuine request");
    }
    let headers = fill(headers);
    if !accepts(&headers, body, &secret, NOW) {
        return false;
    }
    assert!(!accepts(&headers, body, &provider.sign(2, body).0, NOW), "accepted with another key");
    let Some(scheme) = provider.scheme() else {
        assert!(headers.contains(&secret), "accepted without the token");
        return true;
    };
    assert!(headers.to_lowercase().contains(&hex) || headers.contains(&base64), "accepted without the signature");
    for other in [&[body, b" "].concat(), body.trim_ascii(), String::from_utf8_lossy(body).as_bytes()] {
        let is_equivalent = provider.message(other) == provider.message(body);
        assert!(is_equivalent || !accepts(&headers, other, &secret, NOW), "accepted with another body");
    }
    if let Some(rule) = &scheme.timestamp {
        // A time in the body can be a whole window ahead.
        let windows = if provider.has_time_in_body() { 2 } else { 1 };
        let late = NOW + rule.window * windows + Duration::from_secs(1);
        assert!(!accepts(&headers, body, &secret, late), "accepted a replay");
    }
    true
}

fn seeds() -> Vec<Vec<u8>> {
    let bodies = [r#"{"id":"evt_1","type":"paid"}"#, "To=%2B1&Status=sent&To=2", "payload=%7B%22id%22%3A1%7D"];
    let timed = format!(r#"{{"webhookTimestamp":{}}}"#, NOW.as_millis());
    let requests = |(name, provider): (_, &Provider)| {
        let bodies = if provider.has_time_in_body() { vec![timed.as_str()] } else { bodies.to_vec() };
        Vec::from_iter(bodies.iter().map(|body| format!("{name}\n{}\n{body}", provider.headers)))
    };
    PROVIDERS.iter().flat_map(requests).map(String::into_bytes).collect()
}
