//! Prepares a fixture for `forebay dev` or `forebay demo` to send to a real host.
//!
//! The host drops a webhook whose *dedup key* it has already seen, so a fixture that is sent on every save needs a
//! fresh key each time. The fixture is then signed as the provider would sign it, with the scheme of its route.

use std::path::Path;

use anyhow::Context;
use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use forebay_core::model::names::SecretName;
use forebay_core::model::pack::{KeyRule, Route};
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::{
    Algorithm, KeyFormat, SignatureEncoding, SignatureFormat, SignatureLocation, SignatureScheme, SignedPart,
    TimestampLocation, TimestampUnit, Verification,
};
use forebay_core::{encoding, pointer};
use http::HeaderValue;
use http::header::AUTHORIZATION;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{issuer, keypair};
use crate::fixture::Fixture;

/// Prefix of Standard Webhooks secrets, not part of the key.
const STANDARD_WEBHOOKS_PREFIX: &str = "whsec_";

/// Makes the fixture's dedup key unique using the current time.
///
/// # Errors
///
/// Fails if the header or the body that holds the key cannot be rewritten.
pub fn refresh_dedup_key(fixture: &mut Fixture<'_>, now: Timestamp) -> anyhow::Result<()> {
    let route = fixture.route;
    let Some(rule) = &route.dedup_key else { return Ok(()) };
    refresh(fixture, rule, now)
}

/// Changes the value that `rule` selects. A missing value stays missing: the fixture may be testing that.
fn refresh(fixture: &mut Fixture<'_>, rule: &KeyRule, now: Timestamp) -> anyhow::Result<()> {
    match rule {
        // The key is a hash of the whole body, or an encoded value. Such bodies are not rewritten, so sending one again
        // is a duplicate.
        KeyRule::Body | KeyRule::Field(_) | KeyRule::Base64 { .. } => Ok(()),
        KeyRule::Header(name) => {
            if let Some(key) = fixture.headers.get_mut(name) {
                *key = HeaderValue::try_from(unique_key(key.to_str()?, now))?;
            }
            Ok(())
        }
        KeyRule::Pointer(pointer) => edit_events(fixture, |event| refresh_at(event, pointer, now)),
        // Changing one component of a composite key is enough.
        KeyRule::Pointers(pointers) => {
            let Some(last) = pointers.last() else { return Ok(()) };
            edit_events(fixture, |event| refresh_at(event, last, now))
        }
        // The key is a hash of all members but the listed ones, so adding a member changes it.
        KeyRule::BodyExcept(_) => edit_events(fixture, |event| {
            if let Value::Object(members) = event {
                members.insert("_dev_sent_at".to_owned(), now.as_millis().into());
            }
        }),
        // The host uses the first of these rules that yields a value, so all of them are refreshed.
        KeyRule::First(rules) => rules.iter().try_for_each(|rule| refresh(fixture, rule, now)),
        KeyRule::When { then, .. } => refresh(fixture, then, now),
    }
}

/// Makes the string or number at a JSON `pointer` unique.
fn refresh_at(event: &mut Value, pointer: &str, now: Timestamp) {
    match event.pointer_mut(pointer) {
        Some(Value::String(key)) => *key = unique_key(key, now),
        Some(key @ Value::Number(_)) => *key = now.as_millis().into(),
        Some(_) | None => {}
    }
}

/// Applies `edit` to each event in the body. A body that is not JSON stays as it is.
fn edit_events(fixture: &mut Fixture<'_>, edit: impl Fn(&mut Value)) -> anyhow::Result<()> {
    let Ok(mut body) = serde_json::from_slice::<Value>(&fixture.body) else { return Ok(()) };
    events(&mut body, fixture.route).into_iter().for_each(edit);
    fixture.body = Bytes::from(serde_json::to_vec(&body)?);
    Ok(())
}

fn unique_key(key: &str, now: Timestamp) -> String {
    format!("{key}-{:x}", now.as_millis())
}

/// Returns the events in a request body. Some providers send a batch, and the route then says where its array is.
fn events<'b>(body: &'b mut Value, route: &Route) -> Vec<&'b mut Value> {
    let Some(list) = &route.event_list else { return vec![body] };
    match body.pointer_mut(&list.pointer) {
        Some(Value::Array(events)) => events.iter_mut().collect(),
        Some(_) | None => Vec::new(),
    }
}

/// Adds the headers, query parameter or members of the body that the route's verification requires.
///
/// `uri` is the full public URL of the route and `secret` is the secret's value. The `secrets` directory is used to
/// locate private keys.
///
/// # Errors
///
/// Fails if the secret or private key does not suit the scheme, or the fixture lacks a part that is signed.
pub fn sign(fixture: &mut Fixture<'_>, uri: &str, secrets: &Path, secret: &str, now: Timestamp) -> anyhow::Result<()> {
    match &fixture.route.verification {
        Verification::Plain => Ok(()),
        Verification::SharedToken { header, .. } => {
            fixture.headers.insert(header, HeaderValue::from_bytes(secret.as_bytes())?);
            Ok(())
        }
        Verification::QueryToken { parameter, .. } => {
            let sent = form_urlencoded::parse(fixture.query.as_bytes()).filter(|(name, _)| name != parameter);
            let mut query = form_urlencoded::Serializer::new(String::new());
            query.extend_pairs(sent).append_pair(parameter, secret);
            fixture.query = query.finish();
            Ok(())
        }
        Verification::Basic { .. } => {
            let credentials = format!("Basic {}", BASE64.encode(secret.as_bytes()));
            fixture.headers.insert(AUTHORIZATION, HeaderValue::try_from(credentials)?);
            Ok(())
        }
        Verification::Jwt { scheme, .. } => {
            let credentials = format!("Bearer {}", issuer::token(scheme, uri, secret, now)?);
            fixture.headers.insert(AUTHORIZATION, HeaderValue::try_from(credentials)?);
            Ok(())
        }
        Verification::Signature { scheme, secret: name } => {
            let time = set_timestamp(scheme, fixture, now)?;
            if fixture.route.verification.is_single_use() {
                set_token(scheme, fixture)?;
            }
            let message = signed_payload(scheme, fixture, uri, &time)?;
            let signature = compute_signature(scheme.algorithm, &message, secrets, name, secret)?;
            let text = signature_header(scheme, &signature, &time);
            match &scheme.location {
                SignatureLocation::Header(name) => drop(fixture.headers.insert(name, HeaderValue::try_from(text)?)),
                SignatureLocation::Pointer(pointer) => set_member(fixture, pointer, text.into())?,
            }
            Ok(())
        }
    }
}

/// Formats the signing timestamp, and writes it to the header or body field that the scheme specifies.
fn set_timestamp(scheme: &SignatureScheme, fixture: &mut Fixture<'_>, now: Timestamp) -> anyhow::Result<String> {
    let time = match scheme.timestamp.as_ref().map(|rule| rule.unit) {
        Some(TimestampUnit::Milliseconds) => now.as_millis(),
        Some(TimestampUnit::Seconds) | None => now.as_millis().div_euclid(1_000),
    };
    match scheme.timestamp.as_ref().map(|rule| &rule.location) {
        Some(TimestampLocation::Header(name)) => {
            fixture.headers.insert(name, HeaderValue::from(time));
        }
        Some(TimestampLocation::Pointer(pointer)) => set_member(fixture, pointer, time.into())?,
        // A field is part of the signature header, which `signature_header` writes.
        Some(TimestampLocation::Field(_)) | None => {}
    }
    Ok(time.to_string())
}

/// Writes a one-time token that no other body has.
fn set_token(scheme: &SignatureScheme, fixture: &mut Fixture<'_>) -> anyhow::Result<()> {
    let token = HEXLOWER.encode(&Sha256::digest(&fixture.body));
    let pointer =
        scheme.signed.iter().find_map(|part| if let SignedPart::Pointer(at) = part { Some(at) } else { None });
    set_member(fixture, pointer.context("the scheme signs no token")?, token.into())
}

/// Sets the value at `pointer` in the body, and adds the objects around it if they are missing.
fn set_member(fixture: &mut Fixture<'_>, pointer: &str, value: Value) -> anyhow::Result<()> {
    let mut body: Value = serde_json::from_slice(&fixture.body).context("the fixture's body is not JSON")?;
    let mut place = &mut body;
    for token in pointer.split('/').skip(1) {
        let next = match place {
            Value::Object(members) => {
                let name = token.replace("~1", "/").replace("~0", "~");
                Some(members.entry(name).or_insert_with(|| serde_json::json!({})))
            }
            other => other.pointer_mut(&format!("/{token}")),
        };
        place = next.with_context(|| format!("the fixture's body has no object for `{pointer}`"))?;
    }
    *place = value;
    fixture.body = Bytes::from(serde_json::to_vec(&body)?);
    Ok(())
}

/// Builds the payload to sign.
fn signed_payload(scheme: &SignatureScheme, fixture: &Fixture<'_>, uri: &str, time: &str) -> anyhow::Result<Vec<u8>> {
    let mut payload = Vec::new();
    for part in &scheme.signed {
        match part {
            SignedPart::Body => payload.extend_from_slice(&fixture.body),
            // Gitea signs only the field `payload` of a form, and Twilio (`Form`) signs the fields sorted by name.
            SignedPart::Payload => payload
                .extend_from_slice(forebay_admission::form_payload(&fixture.body).as_deref().unwrap_or(&fixture.body)),
            SignedPart::Form => payload.extend(forebay_admission::signed_form(&fixture.body)),
            SignedPart::Method => payload.extend_from_slice(b"POST"),
            // Route paths need no percent-encoding.
            SignedPart::Uri(_) => payload.extend_from_slice(uri.as_bytes()),
            SignedPart::Timestamp => payload.extend_from_slice(time.as_bytes()),
            SignedPart::Literal(text) => payload.extend_from_slice(text.as_bytes()),
            SignedPart::Pointer(at) => {
                let value = pointer::find(&fixture.body, [Some(at.as_str())]).ok().and_then(|[value]| value);
                payload.extend(value.with_context(|| format!("the fixture's body has nothing at `{at}`"))?.bytes());
            }
            SignedPart::Header(name) => {
                let value = fixture.headers.get(name).with_context(|| format!("the fixture has no header `{name}`"))?;
                payload.extend_from_slice(value.as_bytes());
            }
        }
    }
    Ok(payload)
}

/// Signs `message` with the HMAC secret or, for asymmetric schemes, the matching private key.
fn compute_signature(
    algorithm: Algorithm,
    message: &[u8],
    secrets: &Path,
    name: &SecretName,
    secret: &str,
) -> anyhow::Result<Vec<u8>> {
    let Algorithm::Hmac { hash, key } = algorithm else {
        return keypair::sign(algorithm, secrets, name.as_str(), message);
    };
    let key = match key {
        KeyFormat::Raw => secret.as_bytes().to_vec(),
        KeyFormat::StandardWebhooks => {
            let text = secret.strip_prefix(STANDARD_WEBHOOKS_PREFIX).unwrap_or(secret);
            BASE64.decode(text.as_bytes()).context("the secret after `whsec_` is not valid base64")?
        }
    };
    Ok(forebay_admission::keyed_hash(hash, &key, &[message]))
}

/// Formats the value of the signature header.
fn signature_header(scheme: &SignatureScheme, signature: &[u8], time: &str) -> String {
    let text = match scheme.encoding {
        SignatureEncoding::Hex => HEXLOWER.encode(signature),
        SignatureEncoding::Base64 => BASE64.encode(signature),
    };
    match (&scheme.form, scheme.timestamp.as_ref().map(|rule| &rule.location)) {
        (SignatureFormat::Prefixed(prefix), _) => format!("{prefix}{text}"),
        (SignatureFormat::VersionList(version), _) => format!("{version},{text}"),
        (SignatureFormat::Fields(name), Some(TimestampLocation::Field(field))) => {
            format!("{field}={time},{name}={text}")
        }
        (SignatureFormat::Fields(name), _) => format!("{name}={text}"),
    }
}

/// Returns the first non-empty line of a secret file.
///
/// # Errors
///
/// Fails if all lines are blank.
pub fn first_secret(text: &str) -> anyhow::Result<&str> {
    encoding::lines(text).map(str::trim).find(|line| !line.is_empty()).context("secret file is empty")
}

#[cfg(test)]
mod tests {
    use forebay_core::model::pack::Manifest;
    use forebay_testkit::providers::Provider;
    use forebay_wasm::parse_manifest;

    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_123);
    const SECRET: &str = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";

    fn manifest(route: &str) -> Manifest {
        let text = format!("name = \"p\"\nversion = \"1\"\n[[routes]]\npath = \"p\"\n{route}\n");
        parse_manifest(&text).unwrap()
    }

    fn fixture<'m>(manifest: &'m Manifest, headers: &[(&'static str, &str)], body: &'static str) -> Fixture<'m> {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        Fixture { route: &manifest.routes[0], query: String::new(), headers, body: Bytes::from_static(body.as_bytes()) }
    }

    // The testkit's signers follow each provider's documentation and serve as the reference.
    #[test]
    fn preset_signatures_match_reference() {
        let body = r#"{"id":"one"}"#;
        for (preset, provider) in [
            ("github", Provider::GitHub),
            ("shopify", Provider::Shopify),
            ("standard-webhooks", Provider::StandardWebhooks),
            ("stripe", Provider::Stripe),
        ] {
            let manifest = manifest(&format!("verify = \"{preset}\"\nsecret = \"s\""));
            let mut fixture = fixture(&manifest, &[("webhook-id", "msg_1")], body);
            sign(&mut fixture, "https://dev.example/in/default/p", Path::new("secrets"), SECRET, NOW).unwrap();
            for (name, value) in provider.signature(SECRET, "msg_1", 1_700_000_000, body.as_bytes()) {
                assert_eq!(fixture.headers[name], value.as_str(), "{preset}: {name}");
            }
        }
    }

    #[test]
    fn token_in_the_query_and_signature_in_the_body_pass_intake() {
        for (preset, query, body) in [
            ("mailchimp", "", "type=subscribe"),
            ("mailchimp", "token=recorded&list=1", "type=subscribe"),
            ("mailgun", "", r#"{"event-data":{}}"#),
            ("mailgun", "", r#"{"signature":{"timestamp":"1","token":"recorded","signature":"00"}}"#),
        ] {
            let manifest = manifest(&format!("verify = '{preset}'\nsecret = 's'"));
            let mut fixture = Fixture { query: query.to_owned(), ..fixture(&manifest, &[], body) };
            sign(&mut fixture, "", Path::new("secrets"), SECRET, NOW).unwrap();
            let Fixture { route, query, headers, body } = fixture;
            assert!(!format!("{query} {body:?}").contains("recorded"), "{preset}");
            let sample = forebay_admission::Sample {
                tenant: "default".parse().unwrap(),
                pack: manifest.name.clone(),
                generation: forebay_core::model::pack::GenerationNumber(1),
                route,
                query,
                headers,
                body,
                received_at: NOW,
                entropy: [0; 10],
            };
            assert!(sample.is_authentic("", &[forebay_platform::secrets::Secret::new(SECRET.as_bytes())]), "{preset}");
        }
    }

    #[test]
    fn shared_token_is_set_in_header() {
        let manifest = manifest("verify = { scheme = \"shared-token\", header = \"x-token\" }\nsecret = \"s\"");
        let mut fixture = fixture(&manifest, &[], "{}");
        sign(&mut fixture, "", Path::new("secrets"), "letmein", NOW).unwrap();
        assert_eq!(fixture.headers["x-token"], "letmein");
    }

    #[test]
    fn refreshes_dedup_key_in_header_or_body() {
        let by_header = manifest("verify = \"plain\"\ndedup_key = { header = \"x-id\" }");
        let mut request = fixture(&by_header, &[("x-id", "one")], "{}");
        refresh_dedup_key(&mut request, NOW).unwrap();
        assert_eq!(request.headers["x-id"], "one-18bcfe5687b");
        let by_pointer = manifest("verify = \"plain\"\ndedup_key = { pointer = \"/id\" }");
        let mut request = fixture(&by_pointer, &[], r#"{"id":"one"}"#);
        refresh_dedup_key(&mut request, NOW).unwrap();
        assert_eq!(&request.body[..], br#"{"id":"one-18bcfe5687b"}"#);
        let list = manifest("verify = \"plain\"\ndedup_key = { pointer = \"/id\" }\nevent_list = { pointer = \"/e\" }");
        let mut request = fixture(&list, &[], r#"{"e":[{"id":"a"},{"id":7},{}]}"#);
        refresh_dedup_key(&mut request, NOW).unwrap();
        assert_eq!(&request.body[..], br#"{"e":[{"id":"a-18bcfe5687b"},{"id":1700000000123},{}]}"#);
    }

    #[test]
    fn missing_dedup_key_is_unchanged() {
        let by_header = manifest("verify = \"plain\"\ndedup_key = { header = \"x-id\" }");
        let mut request = fixture(&by_header, &[], "{}");
        refresh_dedup_key(&mut request, NOW).unwrap();
        assert!(request.headers.is_empty());
        let by_pointer = manifest("verify = \"plain\"\ndedup_key = { pointer = \"/id\" }");
        let mut request = fixture(&by_pointer, &[], "no JSON");
        refresh_dedup_key(&mut request, NOW).unwrap();
        assert_eq!(&request.body[..], b"no JSON");
    }
}
