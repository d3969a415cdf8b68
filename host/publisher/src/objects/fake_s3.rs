//! A minimal in-memory S3 server on loopback, for the tests of the object store. Like some real stores, it has no bulk
//! deletes.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use forebay_platform::env;
use forebay_platform::secrets::Secret;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::{S3Credentials, S3Location};

/// Name of the only bucket.
pub const BUCKET: &str = "objects";

const LAST_MODIFIED: &str = "2026-01-01T00:00:00.000Z";

#[derive(Default)]
struct Content {
    objects: BTreeMap<String, Bytes>,
    /// The parts of the current multipart upload, by number. Only one such upload can be open at a time.
    parts: BTreeMap<u32, Bytes>,
}

type Shared = Arc<Mutex<Content>>;

/// Returns a location in the bucket, with the keys that the server accepts.
pub fn location(endpoint: String) -> S3Location {
    S3Location {
        bucket: BUCKET.to_owned(),
        prefix: "/forebay/".to_owned(),
        region: "us-east-1".to_owned(),
        endpoint: Some(endpoint),
        is_virtual_hosted: false,
        credentials: key("test-key"),
        ca_file: None,
    }
}

/// Returns an access key whose secret is `test-secret`.
pub fn key(id: &str) -> S3Credentials {
    S3Credentials::Key { id: id.to_owned(), secret: Secret::new(*b"test-secret") }
}

/// Starts a server that runs until the test's runtime shuts down.
pub async fn start() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = Router::new().fallback(handle).layer(DefaultBodyLimit::disable()).with_state(Shared::default());
    env::spawn("test bucket", async move { axum::serve(listener, router).await });
    address
}

async fn handle(
    State(shared): State<Shared>,
    method: Method,
    uri: Uri,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let has_key = |id: &str| authorization.starts_with(&format!("AWS4-HMAC-SHA256 Credential={id}/"));
    // Signatures are not verified. The second key lets a test use a bucket that it can read but not write.
    if !(has_key("test-key") || has_key("read-only-key") && method.is_safe()) {
        return StatusCode::FORBIDDEN.into_response();
    }
    let Some(key) = uri.path().strip_prefix(&format!("/{BUCKET}")) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let key = key.trim_start_matches('/').to_owned();
    let mut content = shared.lock();
    match method {
        Method::GET if query.contains_key("list-type") => list(&content, &query),
        Method::GET | Method::HEAD => match content.objects.get(&key) {
            Some(bytes) => get(bytes, &headers),
            None => StatusCode::NOT_FOUND.into_response(),
        },
        Method::PUT => {
            match query.get("partNumber") {
                Some(number) => content.parts.insert(number.parse().unwrap(), body),
                None => content.objects.insert(key, body),
            };
            [(header::ETAG, "\"1\"")].into_response()
        }
        Method::POST if query.contains_key("uploads") => {
            content.parts.clear();
            xml("<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>".to_owned())
        }
        Method::POST if query.contains_key("uploadId") => {
            let object: Vec<u8> = std::mem::take(&mut content.parts).into_values().flatten().collect();
            content.objects.insert(key, object.into());
            xml("<CompleteMultipartUploadResult><ETag>\"1\"</ETag></CompleteMultipartUploadResult>".to_owned())
        }
        Method::DELETE if query.contains_key("uploadId") => {
            content.parts.clear();
            StatusCode::NO_CONTENT.into_response()
        }
        Method::DELETE => {
            content.objects.remove(&key);
            StatusCode::NO_CONTENT.into_response()
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

fn get(bytes: &Bytes, headers: &HeaderMap) -> Response {
    let range =
        headers.get(header::RANGE).and_then(|range| range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-'));
    let Some((first, last)) = range else { return ([(header::ETAG, "\"1\"")], bytes.clone()).into_response() };
    let headers =
        [(header::ETAG, "\"1\"".to_owned()), (header::CONTENT_RANGE, format!("bytes {first}-{last}/{}", bytes.len()))];
    (StatusCode::PARTIAL_CONTENT, headers, bytes.slice(first.parse::<usize>().unwrap()..=last.parse().unwrap()))
        .into_response()
}

fn list(content: &Content, query: &HashMap<String, String>) -> Response {
    let prefix = query.get("prefix").map_or("", String::as_str);
    let mut document = "<ListBucketResult><IsTruncated>false</IsTruncated>".to_owned();
    for (key, bytes) in content.objects.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix)) {
        let size = bytes.len();
        let _ = write!(
            document,
            "<Contents><Key>{key}</Key><LastModified>{LAST_MODIFIED}</LastModified><ETag>\"1\"</ETag><Size>{size}</Size></Contents>"
        );
    }
    document.push_str("</ListBucketResult>");
    xml(document)
}

fn xml(document: String) -> Response {
    ([(header::CONTENT_TYPE, "application/xml")], format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>{document}"))
        .into_response()
}
