//! Tests of signing requests with AWS Signature Version 4, including a comparison with the signatures of botocore.

use forebay_core::http::{Redirects, Scope};
use forebay_platform::env::ManualClock;
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::*;

const S3: &str = "https://files.s3.eu-west-1.amazonaws.com/";

/// A line of `botocore.jsonl`, which `tests/services/api-servers/botocore_signatures.py` has written.
#[derive(Deserialize)]
struct Case {
    method: String,
    url: String,
    headers: Vec<(String, String)>,
    body: String,
    token: Option<String>,
    sent: String,
    authorization: String,
}

fn key(mut spec: Value) -> Result<Arc<AwsKey>, TenantError> {
    for (key, default) in [("access_key_id", "AKIDTEST"), ("secret_access_key", "the/secret+key")] {
        spec.as_object_mut().unwrap().entry(key).or_insert(json!(default));
    }
    AwsKey::new(&serde_json::from_value(spec).unwrap()).map(Arc::new)
}

fn prepare(spec: Value, method: Method, url: &str) -> (AwsSigner, Hop) {
    let clock = Arc::new(ManualClock::at("2026-01-02T03:04:05Z".parse().unwrap()));
    let base = url::parse(url).unwrap();
    let signer = AwsSigner::new(&key(spec).unwrap(), &base, Env { clock, ..Env::system() }).unwrap();
    (
        signer,
        Scope { base: &base, hosts: &[], redirect_hosts: &[], redirects: Redirects::All }.first(method, "").unwrap(),
    )
}

fn header_map<T: AsRef<str>>(pairs: &[(T, T)]) -> HeaderMap {
    pairs
        .iter()
        .map(|(name, value)| (name.as_ref().parse().unwrap(), value.as_ref().as_bytes().try_into().unwrap()))
        .collect()
}

fn sign(url: &str, headers: &[(&str, &str)], body: SignedBody<'_>) -> Result<HeaderMap, String> {
    let (signer, mut hop) = prepare(json!({}), Method::PUT, url);
    let mut headers = header_map(headers);
    signer.sign(&mut hop, &mut headers, body).map(|()| headers).map_err(|error| error.to_string())
}

/// The signature covers the method, URL, final headers and body.
#[test]
fn signatures_equal_those_of_botocore() {
    for line in include_str!("botocore.jsonl").lines() {
        let case: Case = serde_json::from_str(line).unwrap();
        let (signer, mut hop) = prepare(json!({"session_token": case.token}), case.method.parse().unwrap(), &case.url);
        let mut headers = header_map(&case.headers);
        signer.sign(&mut hop, &mut headers, SignedBody::Bytes(case.body.as_bytes())).unwrap();
        // A parameter without a value is sent as it was given.
        assert_eq!(hop.url.to_string(), case.sent.replace("uploads=", "uploads"));
        assert_eq!(headers["authorization"], case.authorization, "{line}");
        assert_eq!(headers.get("x-amz-security-token").map(|token| token.to_str().unwrap()), case.token.as_deref());
    }
}

/// A guest cannot choose the host, region, service or time of a signature.
#[test]
fn placeholders_do_not_affect_the_signature() {
    let placeholders = [
        ("authorization", "AWS4-HMAC-SHA256 Credential=dummy/19700101/us-east-1/iam/aws4_request"),
        ("x-amz-date", "20990101T000000Z"),
        ("x_amz_date", "20990101T000000Z"),
        ("x-amz-security-token", "dummy"),
        ("x-amz-content-sha256", "0000"),
        ("host", "other.s3.eu-west-1.amazonaws.com"),
    ];
    for url in [S3, "https://sqs.eu-west-1.amazonaws.com/"] {
        assert_eq!(sign(url, &placeholders, SignedBody::Bytes(b"a")), sign(url, &[], SignedBody::Bytes(b"a")));
    }
    let presigned = format!("{S3}a?X-Amz-Signature=1");
    assert_eq!(sign(&presigned, &placeholders, SignedBody::Bytes(b"a")), Ok(HeaderMap::new()));
}

/// The body is left out only if it streams to S3, or if the step or the service declares it unsigned.
#[test]
fn streamed_bodies_are_hashed_or_declared_unsigned() {
    let digest = ring::digest::digest(&ring::digest::SHA256, b"a").as_ref().try_into().unwrap();
    assert_eq!(sign(S3, &[], SignedBody::Digest(digest)), sign(S3, &[], SignedBody::Bytes(b"a")));
    assert_eq!(sign(S3, &[], SignedBody::Streamed).unwrap()[CONTENT_SHA256], "UNSIGNED-PAYLOAD");
    let declare = |value| sign(S3, &[(CONTENT_SHA256, value)], SignedBody::Bytes(b"1\r\na\r\n0\r\n\r\n"));
    let unsigned_chunks = "STREAMING-UNSIGNED-PAYLOAD-TRAILER";
    assert_eq!(declare(unsigned_chunks).unwrap()[CONTENT_SHA256], unsigned_chunks);
    assert!(declare("STREAMING-AWS4-HMAC-SHA256-PAYLOAD").unwrap_err().contains("chunked signing"));
}

#[test]
fn what_cannot_be_signed_is_an_error() {
    for query in ["*".repeat(60_000), "a&".repeat(30_000)] {
        assert!(sign(&format!("{S3}?{query}"), &[], SignedBody::Streamed).unwrap_err().contains("longer than"));
    }
    assert!(sign(&format!("{S3}?{}", "%FF".repeat(5_400)), &[], SignedBody::Streamed).is_ok());
    let (signer, mut hop) = prepare(json!({}), Method::GET, S3);
    let mut headers = HeaderMap::from_iter([(header::RANGE, HeaderValue::from_bytes(b"\xff").unwrap())]);
    assert!(signer.sign(&mut hop, &mut headers, SignedBody::Streamed).unwrap_err().to_string().contains("`range`"));
    let specs = [
        json!({"access_key_id": ""}),
        json!({"secret_access_key": "pasted with a space "}),
        json!({"session_token": "a\nb"}),
        json!({"region": "eu-west-1/iam"}),
    ];
    assert!(specs.into_iter().all(|spec| key(spec).is_err()));
}

#[test]
fn scope_is_read_from_the_host_name() {
    for (host, expected) in [
        ("sqs.eu-west-1.amazonaws.com", "sqs eu-west-1"),
        ("sqs-fips.us-gov-west-1.amazonaws.com.", "sqs us-gov-west-1"),
        ("sqs.cn-north-1.amazonaws.com.cn", "sqs cn-north-1"),
        ("sqs.eu-west-1.api.aws", "sqs eu-west-1"),
        ("vpce-0a1b-c2d3.sqs.eu-west-1.vpce.amazonaws.com", "sqs eu-west-1"),
        ("eu-west-1.queue.amazonaws.com", "sqs eu-west-1"),
        ("iam.amazonaws.com", "iam us-east-1"),
        ("iam.us-gov.amazonaws.com", "? ?"),
        ("my.iam.eu-west-2.s3.dualstack.eu-west-1.amazonaws.com", "s3 eu-west-1"),
        ("eu-west-2.s3.amazonaws.com", "s3 us-east-1"),
        ("my-logs-1.s3-eu-west-1.amazonaws.com", "s3 eu-west-1"),
        ("my-logs-1.s3-accelerate.amazonaws.com", "s3 ?"),
        ("search-logs-abc.eu-west-1.es.amazonaws.com", "es eu-west-1"),
        ("abc.lambda-url.eu-west-1.on.aws", "lambda eu-west-1"),
        ("bedrock-runtime.eu-west-1.amazonaws.com", "bedrock eu-west-1"),
        ("email.eu-west-1.amazonaws.com", "ses eu-west-1"),
        ("runtime.sagemaker.eu-west-1.amazonaws.com", "sagemaker eu-west-1"),
        ("abc-ats.iot.eu-west-1.amazonaws.com", "iotdata eu-west-1"),
        ("sqs.eu-west-1.amazonaws.com.example", "? ?"),
        ("sqs.eu-west-1.notamazonaws.com", "? ?"),
    ] {
        let (service, region) = scope::infer(host);
        assert_eq!(format!("{} {}", service.unwrap_or("?"), region.unwrap_or("?")), expected, "{host}");
    }
    let (signer, _) = prepare(json!({"region": "auto"}), Method::GET, S3);
    assert_eq!((&*signer.service, &*signer.region), ("s3", "auto"));
}
