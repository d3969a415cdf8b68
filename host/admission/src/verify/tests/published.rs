//! Test vectors published by providers. `published.json` cites the source of each.

use super::*;

#[derive(serde::Deserialize)]
struct TestVector {
    preset: String,
    secret: String,
    signature: String,
    body: String,
    /// The request URL, if the scheme signs it.
    uri: Option<String>,
    id: Option<String>,
    timestamp: Option<String>,
}

impl TestVector {
    fn case(&self) -> Case {
        let mut case = Case::new(preset_verification(&self.preset), &[], &self.body, &self.secret);
        let scheme = case.scheme().clone();
        let value = match &scheme.timestamp {
            Some(TimestampRule { location: TimestampLocation::Field(field), .. }) => {
                format!("{field}={},v1={}", self.timestamp.as_ref().unwrap(), self.signature)
            }
            Some(_) | None => self.signature.clone(),
        };
        case.headers.insert(scheme.location.header().unwrap(), HeaderValue::try_from(value).unwrap());
        if let Some(id) = &self.id {
            case.add("webhook-id", id.as_bytes());
        }
        let Some(time) = &self.timestamp else { return case };
        let value = HeaderValue::from_str(time).unwrap();
        match &scheme.timestamp {
            Some(rule) => {
                if let TimestampLocation::Header(header) = &rule.location {
                    case.headers.insert(header, value);
                }
                let timestamp: i64 = time.parse().unwrap();
                let in_millis = rule.unit == TimestampUnit::Milliseconds;
                case.now = if in_millis { Timestamp::from_millis(timestamp) } else { from_secs(timestamp) };
            }
            // The timestamp is signed but not checked for freshness.
            None => {
                let header = scheme.signed.iter().find_map(|part| match part {
                    SignedPart::Header(header) => Some(header.clone()),
                    _ => None,
                });
                case.headers.insert(header.unwrap(), value);
            }
        }
        case
    }

    fn verify(&self, case: &Case) -> Result<(), Rejection> {
        let request = SignedRequest { uri: self.uri.as_deref().unwrap_or(URI), ..case.request() };
        verify(&case.verification, request, &case.secrets, case.now)
    }
}

/// Presets for which we have no published vector. The cases in their files cover them.
const UNPUBLISHED: [&str; 9] =
    ["gitea", "intercom", "paddle", "pagerduty", "linear", "discord", "x", "woocommerce", "asana"];

#[test]
fn published_vectors_verify_unless_tampered() {
    let vectors: Vec<TestVector> = serde_json::from_str(include_str!("../published.json")).unwrap();
    for name in signed_presets() {
        let is_published = vectors.iter().any(|vector| vector.preset == name);
        assert_ne!(is_published, UNPUBLISHED.contains(&name), "{name} has no vector");
    }
    for vector in &vectors {
        let case = vector.case();
        assert_eq!(vector.verify(&case), Ok(()), "{}: {:?}", vector.preset, vector.body);
        let mut wrong_body = case.clone();
        wrong_body.body.push(b'\n');
        assert_eq!(vector.verify(&wrong_body), Err(Rejection::SignatureMismatch), "{}", vector.preset);
        let mut wrong_secret = case.clone();
        wrong_secret.secrets = vec![Secret::new(Signer::new(case.scheme().algorithm).1.as_bytes())];
        assert_eq!(vector.verify(&wrong_secret), Err(Rejection::SignatureMismatch), "{}", vector.preset);
    }
}
