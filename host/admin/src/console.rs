//! Serves the web console, whose page and assets are embedded in the binary.
//!
//! ```text
//!  /, /console                redirect to /console/
//!  /console/                  the page, revalidated by ETag on every load
//!  /console/files/{hash}/…    assets, cached indefinitely because `hash` covers all of them
//! ```
//!
//! Invariants:
//! - The assets contain no data about this host, so they require no token. The console fetches its data from the API
//!   like any other client.
//! - All URLs are relative, so the console works under any path prefix of a reverse proxy.
//! - The page loads only its own scripts and styles, connects only to this listener, and cannot be framed ([`CSP`]).

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use sha2::{Digest, Sha256};

use crate::error::ApiError;

const PAGE_PATH: &str = "/console/";
/// Content Security Policy. No script generates HTML, so all Trusted Types policies are forbidden.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
    trusted-types 'none'";
/// Template placeholders for the asset directory and the version.
const FILES_PLACEHOLDER: &str = "{files}";
const VERSION_PLACEHOLDER: &str = "{version}";
/// Length of a content hash, in hex digits.
const HASH_DIGITS: usize = 16;

/// An embedded static asset.
struct File {
    name: &'static str,
    bytes: &'static [u8],
}

/// Template for the console page.
const INDEX: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/console/index.html"));

/// All assets that the page may load, which the build script has listed.
const FILES: &[File] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

/// The rendered console page and its cache validators.
struct Console {
    page: Bytes,
    page_etag: HeaderValue,
    /// Content hash over all assets.
    assets_hash: String,
}

impl Console {
    fn new() -> Self {
        let assets_hash = content_hash(FILES.iter().flat_map(|file| [file.name.as_bytes(), file.bytes]));
        let page = INDEX
            .replace(FILES_PLACEHOLDER, &format!("files/{assets_hash}"))
            .replace(VERSION_PLACEHOLDER, env!("CARGO_PKG_VERSION"));
        let page_etag = format!("\"{}\"", content_hash([page.as_bytes()]));
        let page_etag = HeaderValue::from_str(&page_etag).unwrap_or(HeaderValue::from_static("\"\""));
        Self { page: page.into(), page_etag, assets_hash }
    }
}

/// Returns the console URL for an admin listener.
pub fn url(scheme: &str, admin: SocketAddr) -> String {
    origin(scheme, admin) + PAGE_PATH
}

/// Returns the origin of a listener, using `localhost` if it is bound to a wildcard address.
pub(crate) fn origin(scheme: &str, address: SocketAddr) -> String {
    match address.ip().is_unspecified() {
        true => format!("{scheme}://localhost:{}", address.port()),
        false => format!("{scheme}://{address}"),
    }
}

/// Returns the console's routes.
pub(crate) fn router<S>() -> Router<S> {
    // The location is relative, so that it keeps the path prefix of a reverse proxy.
    let redirect = || get(async || Redirect::temporary("console/"));
    Router::new()
        .route("/", redirect())
        .route("/console", redirect())
        .route(PAGE_PATH, get(page))
        .route("/console/files/{hash}/{*name}", get(file))
        .with_state(Arc::new(Console::new()))
}

async fn page(State(console): State<Arc<Console>>, headers: HeaderMap) -> Response {
    let is_cached = headers.get(header::IF_NONE_MATCH).is_some_and(|tag| *tag == console.page_etag);
    let mut response =
        if is_cached { StatusCode::NOT_MODIFIED.into_response() } else { console.page.clone().into_response() };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(header::ETAG, console.page_etag.clone());
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CSP));
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert("cross-origin-opener-policy", HeaderValue::from_static("same-origin"));
    response
}

async fn file(State(console): State<Arc<Console>>, Path((hash, name)): Path<(String, String)>) -> Response {
    let asset = if hash == console.assets_hash { FILES.iter().find(|file| file.name == name) } else { None };
    let Some(file) = asset else {
        return ApiError::NotFound("console asset".to_owned()).into_response();
    };
    let mut response = Bytes::from_static(file.bytes).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type(file.name)));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("public, max-age=31536000, immutable"));
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(CSP));
    response
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit_once('.') {
        Some((_, "js")) => "text/javascript; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        Some(_) | None => "application/octet-stream",
    }
}

/// Returns a truncated SHA-256 digest of the length-prefixed `parts`, in hex.
fn content_hash<'p>(parts: impl IntoIterator<Item = &'p [u8]>) -> String {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update(part.len().to_be_bytes());
        digest.update(part);
    }
    forebay_api::hex(digest.finalize().into())[..HASH_DIGITS].to_owned()
}

/// Returns the names of the embedded assets, so that a test can compare them with the source directory.
#[cfg(test)]
pub(crate) fn asset_names() -> Vec<&'static str> {
    FILES.iter().map(|file| file.name).collect()
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn content_hash_depends_on_each_file() {
        assert_parts_matter(|files: [&str; 2]| content_hash(files.map(str::as_bytes)));
    }
}
