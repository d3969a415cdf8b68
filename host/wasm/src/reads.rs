//! Validates what a guest returns for a *batch read*, which fetches the records for many events' keys in one request.
//!
//! The guest's export `encode-read` builds the request for a list of keys, the executor sends it, and `decode-read`
//! extracts the records from the response. This module performs no network I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::message::is_reserved_header;
use forebay_core::model::message::limits::HEADERS_MAX;
use forebay_core::model::names::TenantName;
use forebay_core::model::pack::{Manifest, Reader};
use forebay_core::model::reading::{Reading, RecordedReads, RequestedRead};
use forebay_core::model::time::Timestamp;
use forebay_core::model::{url, url_mapping};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use http::{Method, header};

use super::contract::{GuestResult, types};
use super::output::{PATH_BYTES_MAX, bad_output, check_output_size, convert_failure, validate_method};

/// Returns `true` for a header that a guest may not set. Unlike a message, a read has no other way to state its content
/// type.
fn is_reserved(name: &HeaderName) -> bool {
    is_reserved_header(name.as_str()) && name != header::CONTENT_TYPE
}

/// The context available to a guest while it encodes or decodes a batch read.
#[derive(Debug, Clone)]
pub struct ReadContext {
    /// The tenant whose share of guest instances and CPU time the calls use.
    pub tenant: TenantName,
    /// The guest's clock.
    pub now: Timestamp,
    /// The tenant's overrides of the pack's settings.
    pub settings: Option<Arc<BTreeMap<String, String>>>,
}

/// A validated batch read request.
#[derive(Debug, Clone)]
pub struct ReadRequest {
    /// HTTP method.
    pub method: Method,
    /// Path and query, or an absolute URL that must be below the tenant's base URL.
    pub path: String,
    /// Headers set by the guest. Contains no reserved headers.
    pub headers: HeaderMap,
    /// Request body.
    pub body: Bytes,
}

/// Records that the guest decoded from a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DecodedRecords {
    /// Records by key.
    pub records: HashMap<String, Bytes>,
    /// Keys for which the guest returned more than one record. They are excluded from `records`.
    pub ambiguous: BTreeSet<String>,
    /// Number of records dropped because their keys were not requested.
    pub unrequested: usize,
}

/// Validates the result of `encode-read`.
pub(super) fn validate_request(
    result: GuestResult<types::HttpRequest>,
    reader: &Reader,
    manifest: &Manifest,
) -> Result<ReadRequest, Failure> {
    let request = result.map_err(convert_failure)?;
    let headers_bytes: usize = request.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    check_output_size(request.path.len() + request.body.len() + headers_bytes, manifest)?;
    let invalid = |problem: &str| bad_output(format!("the request for reader `{}` {problem}", reader.name));
    let method = validate_method(&request.method).map_err(invalid)?;
    let path = validate_path(&request.path, reader, manifest)
        .ok_or_else(|| invalid("has an invalid path: it must be a URL, or start with `/` and be percent-encoded"))?;
    if request.headers.len() > HEADERS_MAX {
        return Err(invalid(&format!("has {} headers (maximum {HEADERS_MAX})", request.headers.len())));
    }
    let mut headers = HeaderMap::new();
    for guest_header in request.headers {
        let name =
            HeaderName::from_bytes(guest_header.name.as_bytes()).map_err(|_| invalid("has an invalid header name"))?;
        let value = HeaderValue::from_bytes(&guest_header.value)
            .map_err(|_| invalid(&format!("has an invalid value for header `{name}`")))?;
        if is_reserved(&name) {
            return Err(invalid(&format!("sets the reserved header `{name}`")));
        }
        headers.append(name, value);
    }
    Ok(ReadRequest { method, path, headers, body: Bytes::from(request.body) })
}

/// Returns the path of a read. An absolute URL is mapped like that of a step, within the reader's destination.
///
/// That is, a URL below the one that the manifest declares for the destination becomes a relative path. Any other stays
/// absolute, because only the sender knows the tenant's real base URL.
fn validate_path(path: &str, reader: &Reader, manifest: &Manifest) -> Option<String> {
    if path.len() > PATH_BYTES_MAX {
        return None;
    }
    if !url::is_absolute(path) {
        if !path.starts_with('/') {
            return None;
        }
        return path.parse::<PathAndQuery>().ok().map(|path| path.to_string());
    }
    let url = url::normalize(path).ok().filter(|url| url.len() <= PATH_BYTES_MAX)?;
    match url_mapping::map(&manifest.destinations, Some(&reader.destination), &url) {
        Some((_, relative)) => Some(relative),
        None => Some(url),
    }
}

/// Validates the result of `decode-read`, dropping unrequested and ambiguous records.
pub(super) fn validate_records(
    result: GuestResult<Vec<(String, Vec<u8>)>>,
    keys: &[String],
    manifest: &Manifest,
) -> Result<DecodedRecords, Failure> {
    let records = result.map_err(convert_failure)?;
    check_output_size(records.iter().map(|(key, value)| key.len() + value.len()).sum(), manifest)?;
    let requested: BTreeSet<&str> = keys.iter().map(String::as_str).collect();
    let mut decoded = DecodedRecords::default();
    for (key, value) in records {
        if !requested.contains(key.as_str()) {
            decoded.unrequested += 1;
        } else if decoded.ambiguous.contains(&key) || decoded.records.remove(&key).is_some() {
            decoded.ambiguous.insert(key);
        } else {
            decoded.records.insert(key, Bytes::from(value));
        }
    }
    Ok(decoded)
}

/// Resolves the reads of a dry run from those recorded by the original run.
///
/// A *dry run* executes a past event again, for example to preview a new version of a pack. It must send nothing, so it
/// cannot fetch a key that the original run did not read.
///
/// # Errors
///
/// [`FailureClass::ReadRejected`] if a requested key was not recorded.
pub fn replay_reads(requests: &[RequestedRead], reads: &RecordedReads) -> Result<Vec<Reading>, Failure> {
    let missing = |message: String| Failure::new(FailureClass::ReadRejected, message);
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    let recording = match reads {
        RecordedReads::Retained(recording) => recording,
        RecordedReads::TooLarge { count, bytes } => {
            return Err(missing(format!(
                "the event's {count} reads were not recorded: {bytes} bytes exceed the recording limit"
            )));
        }
    };
    let by_key: BTreeMap<_, _> = recording.iter().map(|reading| ((&reading.reader, &reading.key), reading)).collect();
    let mut readings = Vec::new();
    for request in requests {
        for key in &request.keys {
            let Some(reading) = by_key.get(&(&request.reader, key)) else {
                let reader = &request.reader;
                return Err(missing(format!(
                    "a key requested from reader `{reader}` is not among the event's recorded reads"
                )));
            };
            readings.push(Reading::clone(reading));
        }
    }
    Ok(readings)
}
