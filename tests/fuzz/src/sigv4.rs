//! Fuzzes the signing of requests with AWS Signature Version 4, against a verifier that is implemented here.
//!
//! The input is three lines with the host of an endpoint, a guest's path and query, and its headers, and then a body.
//!
//! - Respelling the URL changes neither its origin nor what its path and parameters mean.
//! - The signature is the one that a server computes from the request as it is sent.
//! - It covers the host and every `x-amz-` header, and no placeholder of the guest is left.

use std::sync::LazyLock;

use data_encoding::HEXLOWER;
use forebay_api::AwsSpec;
use forebay_core::http::{Redirects, Scope};
use forebay_core::model::url::{is_same_origin, parse};
use forebay_platform::env::Env;
use forebay_tenants::fuzzing::sign_for_aws;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::digest::{SHA256, digest};
use ring::hmac;

use crate::{Subject, parse_headers, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');
const S3_SERVICES: [&str; 4] = ["s3", "s3-object-lambda", "s3-outposts", "s3express"];

static KEY: LazyLock<AwsSpec> = LazyLock::new(|| {
    serde_json::from_str(r#"{"access_key_id":"AKID","secret_access_key":"secret","session_token":"to/ken"}"#).unwrap()
});
static ENV: LazyLock<Env> = LazyLock::new(Env::system);

fn check(input: &[u8]) -> bool {
    let Some(([host, target, header_text], body)) = split_lines(input) else { return false };
    let Some(base) = parse(&format!("https://{host}")).ok().filter(|_| !host.contains(['/', '?'])) else {
        return false;
    };
    let scope = Scope { base: &base, hosts: &[], redirect_hosts: &[], redirects: Redirects::Manual };
    let Ok(mut hop) = scope.first(Method::PUT, target) else { return false };
    let (requested, mut headers) = (hop.url.clone(), parse_headers(header_text));
    if sign_for_aws(&KEY, &mut hop, &mut headers, body, ENV.clone()).is_none() {
        return false;
    }
    assert!(is_same_origin(&hop.url, &requested));
    assert_eq!((decode(hop.url.path()), parameters(&hop.url)), (decode(requested.path()), parameters(&requested)));
    if !headers.contains_key(AUTHORIZATION) {
        assert!(hop.url == requested && target.contains("X-Amz-Signature="), "the request is not signed");
        return false;
    }
    // The specification does not say how to sign a tab, or a query that is not UTF-8.
    if !header_text.contains('\t') && str::from_utf8(&decode(hop.url.query().unwrap_or_default())).is_ok() {
        verify(&hop.url, headers, body);
    }
    true
}

fn verify(url: &Uri, mut headers: HeaderMap, body: &[u8]) {
    let port = url.port_u16().filter(|port| *port != 443).map(|port| format!(":{port}")).unwrap_or_default();
    assert_eq!(headers.insert("host", format!("{}{port}", url.host().unwrap()).parse().unwrap()), None);
    let header = |name: &str| {
        let values = headers.get_all(name).iter().map(|value| str::from_utf8(value.as_bytes()).unwrap());
        let trim = |value: &str| Vec::from_iter(value.split(' ').filter(|word| !word.is_empty())).join(" ");
        Vec::from_iter(values.map(trim)).join(",")
    };
    let authorization = header("authorization");
    let rest = authorization.strip_prefix("AWS4-HMAC-SHA256 Credential=AKID/").unwrap();
    let (scope, rest) = rest.split_once(", SignedHeaders=").unwrap();
    let (signed_names, signature) = rest.split_once(", Signature=").unwrap();
    let names = Vec::from_iter(signed_names.split(';'));
    for name in headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-") || *name == "host") {
        assert!(names.contains(&name), "`{name}` is not signed");
    }
    assert_eq!(header("x-amz-security-token"), "to/ken");

    let payload = Some(header("x-amz-content-sha256")).filter(|stated| stated.contains("UNSIGNED-PAYLOAD"));
    let request = [
        "PUT".to_owned(),
        canonical_path(url.path(), scope.split('/').nth(2).unwrap()),
        canonical_query(url),
        names.iter().map(|name| format!("{name}:{}\n", header(name))).collect(),
        signed_names.to_owned(),
        payload.unwrap_or_else(|| sha256(body)),
    ]
    .join("\n");
    let message = format!("AWS4-HMAC-SHA256\n{}\n{scope}\n{}", header("x-amz-date"), sha256(request.as_bytes()));
    let expected = scope.split('/').chain([message.as_str()]).fold(b"AWS4secret".to_vec(), |key, part| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), part.as_bytes()).as_ref().to_vec()
    });
    assert_eq!(signature, HEXLOWER.encode(&expected), "a server would sign:\n{request}");
}

/// S3 signs the key of an object. Other services drop empty segments, and encode the path a second time.
fn canonical_path(path: &str, service: &str) -> String {
    let mut bytes = if S3_SERVICES.contains(&service) { decode(path) } else { path.into() };
    if !S3_SERVICES.contains(&service) {
        bytes.dedup_by(|left, right| (*left, *right) == (b'/', b'/'));
    }
    percent_encode(&bytes, RESERVED_IN_PATH).to_string()
}

fn canonical_query(url: &Uri) -> String {
    let encode = |pair: [Vec<u8>; 2]| pair.map(|part| percent_encode(&part, RESERVED).to_string());
    let mut pairs = Vec::from_iter(parameters(url).into_iter().map(encode));
    pairs.sort();
    Vec::from_iter(pairs.iter().map(|pair| pair.join("="))).join("&")
}

fn parameters(url: &Uri) -> Vec<[Vec<u8>; 2]> {
    let pairs = url.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| [name, value].map(|part| decode(&part.replace('+', " ")))).collect()
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "files.s3.eu-west-1.amazonaws.com\n/a//b+c%20(d)%2Fe?uploads&b=2&b=1&a-b=%7e&a=x+y\nx-amz-meta-a: b  c |x-amz-meta-a:d\nbody",
        "s3-us-west-2.amazonaws.com:443\n/k\nx-amz-content-sha256:UNSIGNED-PAYLOAD|authorization:dummy|host:evil\n",
        "a.execute-api.us-east-1.amazonaws.com:8443\n/v1//a%3Ab:c/?%C3%A9==&z=*\nx_amz_date:1|user-agent:sdk\n{}",
        "sqs-fips.cn-north-1.api.aws\n\nx-amz-content-sha256:STREAMING-UNSIGNED-PAYLOAD-TRAILER|x-amz-security-token:t\n",
        "iam.amazonaws.com\n/?X-Amz-Signature=0\nauthorization:dummy\n",
    ];
    seeds.map(Vec::from).into()
}
