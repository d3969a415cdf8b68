//! Tests of verifying a webhook's signature and timestamp against its route's secrets.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use forebay_core::model::verification::{KeyFormat, SignatureEncoding, SignatureHash, TimestampRule};
use forebay_core::testing::assert_parts_matter;
use http::HeaderValue;
use proptest::prelude::*;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};

use super::*;
use crate::tests::fixture::preset_route;

mod limits;
mod published;

/// URL of the test requests.
const URI: &str = "https://www.example.com/webhook_uri";
/// Signing time of the test requests, in Unix seconds.
const SIGNED_AT: i64 = 1_700_000_000;

/// The presets that have a signature in a header.
static SCHEMES: LazyLock<BTreeMap<&str, SignatureScheme>> = LazyLock::new(|| {
    let schemes = forebay_wasm::PRESETS.iter().filter_map(|(name, _)| {
        let Verification::Signature { scheme, .. } = preset_route(name, "").verification else { return None };
        scheme.location.header().is_some().then_some((*name, scheme))
    });
    schemes.collect()
});

fn signed_presets() -> Vec<&'static str> {
    assert!(!SCHEMES.is_empty());
    SCHEMES.keys().copied().collect()
}

fn secrets(values: &[&str]) -> Vec<Secret> {
    values.iter().map(|text| Secret::new(text.as_bytes())).collect()
}

fn preset_verification(name: &str) -> Verification {
    Verification::Signature { scheme: preset_scheme(name), secret: "signing".parse().unwrap() }
}

fn preset_scheme(name: &str) -> SignatureScheme {
    SCHEMES[name].clone()
}

fn token_verification(header: &'static str) -> Verification {
    Verification::SharedToken { header: HeaderName::from_static(header), secret: "token".parse().unwrap() }
}

fn from_secs(seconds: i64) -> Timestamp {
    Timestamp::from_millis(seconds * 1000)
}

/// The provider's signing key.
#[derive(Clone)]
pub(crate) enum Signer {
    Shared,
    Ed25519(Arc<Ed25519KeyPair>),
    EcdsaP256(Arc<EcdsaKeyPair>),
}

impl Signer {
    /// Returns a signer and the secret that verifies its signatures.
    pub(crate) fn new(algorithm: Algorithm) -> (Self, String) {
        match algorithm {
            Algorithm::Hmac { key: KeyFormat::StandardWebhooks, .. } => {
                (Self::Shared, "whsec_c2VjcmV0IGtleQ==".to_owned())
            }
            Algorithm::Hmac { key: KeyFormat::Raw, .. } => (Self::Shared, "secret key".to_owned()),
            Algorithm::Ed25519 => {
                let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
                let public = BASE64.encode(pair.public_key().as_ref());
                (Self::Ed25519(Arc::new(pair)), public)
            }
            Algorithm::EcdsaP256 => {
                let (signing_algorithm, random) = (&ECDSA_P256_SHA256_ASN1_SIGNING, SystemRandom::new());
                let private = EcdsaKeyPair::generate_pkcs8(signing_algorithm, &random).unwrap();
                let pair = EcdsaKeyPair::from_pkcs8(signing_algorithm, private.as_ref(), &random).unwrap();
                let public = BASE64.encode(pair.public_key().as_ref());
                (Self::EcdsaP256(Arc::new(pair)), public)
            }
        }
    }

    pub(crate) fn sign(&self, algorithm: Algorithm, secret: &Secret, parts: &[Cow<'_, [u8]>]) -> Vec<u8> {
        let message = parts.concat();
        match (self, Key::from_secret(algorithm, secret).unwrap()) {
            (Self::Shared, Key::Shared(hash, key)) => key::keyed_hash(hash, &key, &[message]),
            (Self::Ed25519(pair), _) => pair.sign(&message).as_ref().to_vec(),
            (Self::EcdsaP256(pair), _) => pair.sign(&SystemRandom::new(), &message).unwrap().as_ref().to_vec(),
            (Self::Shared, Key::Public(_)) => panic!("cannot sign with a public key"),
        }
    }
}

/// A request with the scheme, secrets and time to verify it against.
#[derive(Clone)]
struct Case {
    verification: Verification,
    headers: HeaderMap,
    body: Vec<u8>,
    secrets: Vec<Secret>,
    signer: Signer,
    now: Timestamp,
}

impl Case {
    fn new(verification: Verification, headers: &[(&'static str, &str)], body: &str, secret: &str) -> Self {
        let mut case = Self {
            verification,
            headers: HeaderMap::new(),
            body: body.into(),
            secrets: secrets(&[secret]),
            signer: Signer::Shared,
            now: from_secs(SIGNED_AT),
        };
        for (name, value) in headers {
            case.add(name, value.as_bytes());
        }
        case
    }

    /// Creates a validly signed request for the named preset.
    fn signed(name: &str) -> Self {
        let (signer, secret) = Signer::new(preset_scheme(name).algorithm);
        let body = format!(r#"{{"id":1,"webhookTimestamp":{SIGNED_AT}000}}"#);
        let mut case = Self { signer, ..Self::new(preset_verification(name), &[], &body, &secret) };
        let scheme = preset_scheme(name);
        for part in &scheme.signed {
            if let SignedPart::Header(header) = part {
                case.headers.insert(header, HeaderValue::from_static("msg_1"));
            }
        }
        if let Some(TimestampRule { location: TimestampLocation::Header(header), .. }) = &scheme.timestamp {
            let time = format_timestamp(&scheme, &SIGNED_AT.to_string());
            case.headers.insert(header, HeaderValue::try_from(time).unwrap());
        }
        case.sign();
        case
    }

    fn scheme(&self) -> &SignatureScheme {
        let Verification::Signature { scheme, .. } = &self.verification else { panic!("not signed") };
        scheme
    }

    /// Signs the request in its current state.
    fn sign(&mut self) {
        let value = HeaderValue::try_from(self.signature_header()).unwrap();
        let header = self.scheme().location.header().unwrap().clone();
        self.headers.insert(header, value);
    }

    /// Computes the signature header for the request in its current state.
    fn signature_header(&self) -> String {
        let scheme = self.scheme();
        let time = format_timestamp(scheme, &SIGNED_AT.to_string());
        let uri = url::candidates(scheme, URI).remove(0);
        let parts = signed_parts(scheme, self.request(), &uri, &time).unwrap();
        let bytes = self.signer.sign(scheme.algorithm, &self.secrets[0], &parts);
        let encoded = match scheme.encoding {
            SignatureEncoding::Hex => HEXLOWER_PERMISSIVE.encode(&bytes),
            SignatureEncoding::Base64 => BASE64.encode(&bytes),
        };
        match &scheme.form {
            SignatureFormat::Prefixed(prefix) => format!("{prefix}{encoded}"),
            SignatureFormat::VersionList(version) => format!("{version},{encoded}"),
            SignatureFormat::Fields(name) => match &scheme.timestamp {
                Some(TimestampRule { location: TimestampLocation::Field(field), .. }) => {
                    format!("{field}={time},{name}={encoded}")
                }
                Some(_) | None => format!("{name}={encoded}"),
            },
        }
    }

    fn add(&mut self, name: &'static str, value: &[u8]) {
        self.headers.append(HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap());
    }

    fn replace(&mut self, name: &'static str, value: &[u8]) {
        self.headers.insert(HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap());
    }

    fn verify(&self) -> Result<(), Rejection> {
        verify(&self.verification, self.request(), &self.secrets, self.now)
    }

    fn request(&self) -> SignedRequest<'_> {
        SignedRequest {
            method: "POST",
            uri: URI,
            query: "",
            headers: &self.headers,
            body: &self.body,
            issuer_key: None,
        }
    }
}

/// Converts a timestamp in seconds to the scheme's unit.
fn format_timestamp(scheme: &SignatureScheme, seconds: &str) -> String {
    match scheme.timestamp.as_ref().map(|rule| rule.unit) {
        Some(TimestampUnit::Milliseconds) => format!("{seconds}000"),
        Some(TimestampUnit::Seconds) | None => seconds.to_owned(),
    }
}

#[test]
fn verifies_raw_body_bytes() {
    for body in ["", "\u{feff}{}", "{}\r\n", "a\0b", "\u{2028}😀", "payload=%7B%22a%22%3A1%7D", "{ \"a\" : 1e21 }"] {
        for name in signed_presets() {
            let mut case = Case::signed(name);
            // The body of such a request has to be JSON with a time.
            if matches!(case.scheme().timestamp, Some(TimestampRule { location: TimestampLocation::Pointer(_), .. })) {
                continue;
            }
            case.body = body.into();
            case.sign();
            assert_eq!(case.verify(), Ok(()), "{name} {body:?}");
        }
    }
}

#[test]
fn any_secret_verifies_during_rotation() {
    for name in signed_presets() {
        let mut case = Case::signed(name);
        let other = match case.scheme().algorithm {
            Algorithm::Hmac { .. } => "bmV3ZXI=".to_owned(),
            // The key of RFC 8032, 7.1, test 1.
            Algorithm::Ed25519 => "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a".to_owned(),
            algorithm @ Algorithm::EcdsaP256 => Signer::new(algorithm).1,
        };
        let other = Secret::new(other.as_bytes());
        case.secrets.insert(0, other.clone());
        assert_eq!(case.verify(), Ok(()), "{name}");
        case.secrets = vec![other];
        assert_eq!(case.verify(), Err(Rejection::SignatureMismatch), "{name}");
    }
}

#[test]
fn one_valid_signature_among_several_suffices() {
    let mut stripe = Case::signed("stripe");
    let value = stripe.signature_header();
    let invalid = "0".repeat(64);
    let valid = value.split_once("v1=").unwrap().1.to_owned();
    stripe
        .replace("stripe-signature", format!("t={SIGNED_AT},v0={invalid},v1={invalid},v1=short,v1={valid}").as_bytes());
    assert_eq!(stripe.verify(), Ok(()));
    stripe.replace("stripe-signature", format!("t={SIGNED_AT},v0={valid},v1={invalid}").as_bytes());
    assert_eq!(stripe.verify(), Err(Rejection::SignatureMismatch), "v0 signatures are ignored");

    let mut standard = Case::signed("standard-webhooks");
    let valid = standard.signature_header();
    let invalid = BASE64.encode(&[0; 32]);
    standard.replace("webhook-signature", format!("v1a,{invalid} v1,{invalid} {valid}").as_bytes());
    assert_eq!(standard.verify(), Ok(()));
    standard.replace("webhook-signature", valid.replace("v1,", "v2,").as_bytes());
    assert_eq!(standard.verify(), Err(Rejection::SignatureMalformed));
}

#[test]
fn timestamp_window_is_symmetric() {
    for name in ["standard-webhooks", "stripe", "slack"] {
        for (seconds, expected) in [
            (-300, Ok(())),
            (300, Ok(())),
            (-301, Err(Rejection::SignatureStale)),
            (301, Err(Rejection::SignatureStale)),
            (1_000_000_000, Err(Rejection::SignatureStale)),
        ] {
            let mut case = Case::signed(name);
            case.now = from_secs(SIGNED_AT + seconds);
            assert_eq!(case.verify(), expected, "{name} {seconds}");
        }
    }
}

#[test]
fn invalid_timestamp_is_rejected() {
    for time in
        ["", "-1700000000", "+1700000000", "1700000000.0", " 1700000000", "1e9", "99999999999999999999", "0x6553"]
    {
        let mut slack = Case::signed("slack");
        slack.replace("x-slack-request-timestamp", time.as_bytes());
        assert_eq!(slack.verify(), Err(Rejection::SignatureMalformed), "{time:?}");
    }
    let mut far_future = Case::signed("slack");
    far_future.replace("x-slack-request-timestamp", b"999999999999");
    assert_eq!(far_future.verify(), Err(Rejection::SignatureStale));
    let mut missing = Case::signed("stripe");
    missing.replace("stripe-signature", format!("v1={}", "0".repeat(64)).as_bytes());
    assert_eq!(missing.verify(), Err(Rejection::SignatureMissing));
    let mut repeated = Case::signed("stripe");
    let value = repeated.signature_header();
    repeated.replace("stripe-signature", format!("{value},t={SIGNED_AT}").as_bytes());
    assert_eq!(repeated.verify(), Err(Rejection::SignatureRepeated));
}

#[test]
fn required_headers_must_appear_exactly_once() {
    for name in signed_presets() {
        let scheme = preset_scheme(name);
        let mut required = vec![scheme.location.header().unwrap()];
        required.extend(scheme.signed.iter().filter_map(|part| match part {
            SignedPart::Header(header) => Some(header),
            _ => None,
        }));
        if let Some(TimestampRule { location: TimestampLocation::Header(header), .. }) = &scheme.timestamp {
            required.push(header);
        }
        for header in required {
            let mut missing = Case::signed(name);
            missing.headers.remove(header);
            assert_eq!(missing.verify(), Err(Rejection::SignatureMissing), "{name} {header}");
            let mut repeated = Case::signed(name);
            let value = repeated.headers[header].clone();
            repeated.headers.append(header, value);
            assert_eq!(repeated.verify(), Err(Rejection::SignatureRepeated), "{name} {header}");
        }
    }
}

#[test]
fn malformed_signatures_are_rejected() {
    let valid = Case::signed("github").signature_header();
    let hex = valid.strip_prefix("sha256=").unwrap().to_owned();
    for malformed in [
        String::new(),
        "sha256=".to_owned(),
        hex.clone(),
        format!("sha1={hex}"),
        format!("SHA256={hex}"),
        format!("sha256={}", &hex[1..]),
        format!("sha256={hex}0"),
        format!("sha256= {hex}"),
        format!("sha256={hex},sha256={hex}"),
        format!("sha256=g{}", &hex[1..]),
        format!("sha256={}", "é".repeat(32)),
        format!("sha256={}", "\u{ff11}".repeat(21)),
        "sha256=".to_owned() + &"0".repeat(64 * 1024),
    ] {
        let mut case = Case::signed("github");
        case.replace("x-hub-signature-256", malformed.as_bytes());
        assert_eq!(case.verify(), Err(Rejection::SignatureMalformed), "{:.80}", malformed);
    }
    let mut upper = Case::signed("github");
    upper.replace("x-hub-signature-256", format!("sha256={}", hex.to_uppercase()).as_bytes());
    assert_eq!(upper.verify(), Ok(()));
}

#[test]
fn non_canonical_base64_is_rejected() {
    let valid = Case::signed("shopify").signature_header();
    for malformed in
        [valid.trim_end_matches('=').to_owned(), valid.replace('=', "\t"), format!("{valid}\t"), valid.repeat(2)]
    {
        let mut case = Case::signed("shopify");
        case.replace("x-shopify-hmac-sha256", malformed.as_bytes());
        assert_eq!(case.verify(), Err(Rejection::SignatureMalformed), "{malformed}");
    }
}

#[test]
fn standard_webhooks_secret_prefix_is_optional() {
    let mut case = Case::signed("standard-webhooks");
    case.secrets = secrets(&["c2VjcmV0IGtleQ=="]);
    assert_eq!(case.verify(), Ok(()));
    case.secrets = secrets(&["whsec_not base64", "whsec_", ""]);
    assert_eq!(case.verify(), Err(Rejection::SecretInvalid));
    case.secrets = secrets(&["whsec_not base64", "whsec_c2VjcmV0IGtleQ=="]);
    assert_eq!(case.verify(), Ok(()));
}

#[test]
fn supports_hmac_sha512() {
    let mut case = Case::signed("github");
    let Verification::Signature { scheme, .. } = &mut case.verification else { panic!("not signed") };
    scheme.algorithm = Algorithm::Hmac { hash: SignatureHash::Sha512, key: KeyFormat::Raw };
    assert_eq!(case.verify(), Err(Rejection::SignatureMalformed), "a SHA-256 signature is too short");
    let value = case.signature_header();
    assert_eq!(value.len(), "sha256=".len() + 128);
    case.replace("x-hub-signature-256", value.as_bytes());
    assert_eq!(case.verify(), Ok(()));
}

#[test]
fn shared_token_must_match_exactly() {
    let case = |token: &str| {
        let mut case = Case::new(token_verification("x-token"), &[("x-token", token)], "body", "new token");
        case.secrets.push(Secret::new(*b"old token"));
        case.verify()
    };
    assert_eq!(case("new token"), Ok(()));
    assert_eq!(case("old token"), Ok(()));
    for invalid in ["", "new", "new tokenx", "NEW TOKEN", "néw token"] {
        assert_eq!(case(invalid), Err(Rejection::SignatureMismatch), "{invalid:?}");
    }
    let mut repeated = Case::new(token_verification("x-token"), &[("x-token", "t"), ("x-token", "t")], "", "t");
    assert_eq!(repeated.verify(), Err(Rejection::SignatureRepeated));
    repeated.headers.clear();
    assert_eq!(repeated.verify(), Err(Rejection::SignatureMissing));
}

#[test]
fn plain_route_accepts_any_request() {
    assert_eq!(Case::new(Verification::Plain, &[], "whatever", "unused").verify(), Ok(()));
}

proptest! {
    #[test]
    fn mutated_request_never_verifies(
        name in proptest::sample::select(signed_presets()),
        target in 0..3_usize,
        position in any::<proptest::sample::Index>(),
        bit in 0..8_u32,
    ) {
        let mut case = Case::signed(name);
        let header = case.scheme().location.header().unwrap().clone();
        let is_hex = case.scheme().encoding == SignatureEncoding::Hex;
        match target {
            0 => {
                let position = position.index(case.body.len());
                case.body[position] ^= 1 << bit;
            }
            1 => {
                let mut key = case.secrets[0].expose().to_vec();
                // Skip the optional prefix and the padding of a Standard Webhooks secret.
                let (first, last) = if name == "standard-webhooks" { (6, key.len() - 4) } else { (0, key.len()) };
                let position = first + position.index(last - first);
                key[position] ^= 1 << bit;
                case.secrets = vec![Secret::new(key)];
            }
            _ => {
                let mut value = case.headers[&header].as_bytes().to_vec();
                let before = value.clone();
                let position = position.index(value.len());
                value[position] ^= 1 << bit;
                // Hex signatures are case-insensitive.
                prop_assume!(!is_hex || !value.eq_ignore_ascii_case(&before));
                let mutated = HeaderValue::from_bytes(&value);
                prop_assume!(mutated.is_ok());
                case.headers.insert(header, mutated.unwrap());
            }
        }
        prop_assert!(case.verify().is_err());
    }

    #[test]
    fn arbitrary_headers_never_verify_or_panic(
        name in proptest::sample::select(signed_presets()),
        value in proptest::collection::vec(any::<u8>(), 0..200),
        shape in "(t=[0-9]{0,14},)?(v1=|v1,|sha256=|v0=)?[0-9a-zA-Z+/= ,é]{0,100}",
        use_shape in any::<bool>(),
    ) {
        let mut case = Case::signed(name);
        let value = if use_shape { shape.as_bytes() } else { &value };
        if let Ok(value) = HeaderValue::from_bytes(value) {
            let header = case.scheme().location.header().unwrap().clone();
            case.headers.insert(header, value.clone());
            prop_assert!(case.verify().is_err());
            case.headers.insert(HeaderName::from_static("x-slack-request-timestamp"), value.clone());
            case.headers.insert(HeaderName::from_static("webhook-timestamp"), value);
            prop_assert!(case.verify().is_err());
        }
    }
}

#[test]
fn maximum_window_does_not_overflow() {
    let mut case = Case::signed("slack");
    let Verification::Signature { scheme, .. } = &mut case.verification else { panic!("not signed") };
    scheme.timestamp.as_mut().unwrap().window = Duration::MAX;
    case.now = Timestamp::MAX;
    assert_eq!(case.verify(), Ok(()));
}

#[test]
fn hubspot_signature_covers_url_and_method() {
    let case = Case::signed("hubspot");
    let other_url = SignedRequest { uri: "https://www.example.com/another", ..case.request() };
    assert_eq!(verify(&case.verification, other_url, &case.secrets, case.now), Err(Rejection::SignatureMismatch));
    let put = SignedRequest { method: "PUT", ..case.request() };
    assert_eq!(verify(&case.verification, put, &case.secrets, case.now), Err(Rejection::SignatureMismatch));
}

#[test]
fn signed_digest_depends_on_the_app_and_the_body() {
    for verification in [preset_verification("github"), token_verification("x-token")] {
        assert_parts_matter(|[app, body]| {
            let case = Case::new(verification.clone(), &[], body, "secret");
            signed_digest(app, &verification, case.request(), case.now).unwrap()
        });
    }
}
