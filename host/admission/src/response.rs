//! Maps admission outcomes to HTTP responses. All of intake's own status codes are chosen here.
//!
//! A [`Rejection`] has a public status, code and message, and an internal reason for metrics. Several reasons share one
//! message where the difference would help an attacker guess signatures, or would be of no use to the sender.

use bytes::Bytes;
use forebay_core::model::ids::{EventId, ReceiptId, WorkItemId};
use forebay_core::model::step::StepResponse;
use forebay_platform::env::Entropy;
use http::header::{ACCEPT_ENCODING, ALLOW, CONNECTION, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Body;

/// Maximum `Retry-After` in seconds. The minimum is 1.
const RETRY_AFTER_SECONDS_MAX: u16 = 30;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// All tenants' routes, and the pages on which customers connect, share one origin. These headers keep a browser from
/// running, framing or embedding a response as part of that origin, and a cache from storing it.
const PROTECTIVE_HEADERS: [(&str, &str); 5] = [
    ("cache-control", "no-store"),
    ("content-security-policy", "sandbox; default-src 'none'; frame-ancestors 'none'"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// Defines [`Rejection`] from groups of the form `STATUS "code" "message" { Variant "reason" … }`. The variants of a
/// group get the same response, and differ only in their reason.
macro_rules! rejections {
    ($($status:ident $code:literal $message:literal { $($(#[$doc:meta])* $name:ident $reason:literal)+ })+) => {
        /// Reason for rejecting a request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Rejection {
            $($($(#[$doc])* $name,)+)+
        }

        impl Rejection {
            /// All variants, in discriminant order.
            pub(super) const ALL: &[Rejection] = &[$($(Rejection::$name,)+)+];

            /// Returns the `reason` metric label.
            pub(super) const fn reason(self) -> &'static str {
                match self { $($(Rejection::$name => $reason,)+)+ }
            }

            /// Returns the response status.
            pub(super) const fn status(self) -> StatusCode {
                match self { $($(Rejection::$name)|+ => StatusCode::$status,)+ }
            }

            const fn body(self) -> &'static str {
                match self {
                    $($(Rejection::$name)|+ => {
                        concat!(r#"{"error":{"code":""#, $code, r#"","message":""#, $message, r#""}}"#)
                    })+
                }
            }
        }
    };
}

rejections! {
    BAD_REQUEST "truncated_body" "The body ended before its declared length, or its chunks are malformed." {
        /// The body was cut short.
        Truncated "truncated_body"
    }
    UNAUTHORIZED "unverified" "The request signature is missing or invalid." {
        /// A required header is absent.
        SignatureMissing "signature_missing"
        /// A required header appears more than once.
        SignatureRepeated "signature_repeated"
        /// A required header has an invalid format.
        SignatureMalformed "signature_malformed"
        /// The signature timestamp is outside the tolerance window.
        SignatureStale "signature_stale"
        /// No signature matches any of the secrets.
        SignatureMismatch "signature_mismatch"
        /// The signature's one-time token has been used with another body.
        SignatureReused "signature_reused"
        /// A valid JSON Web Token is meant for another audience.
        AudienceMismatch "audience_mismatch"
        /// A valid JSON Web Token names another sender.
        SenderMismatch "sender_mismatch"
    }
    BAD_REQUEST "handshake_malformed" "The handshake challenge is too long or malformed." {
        /// The challenge has an invalid length or invalid characters.
        HandshakeMalformed "handshake_malformed"
    }
    FORBIDDEN "handshake_denied" "The verify token does not match the one configured for this route." {
        /// The handshake's verify token is wrong.
        HandshakeDenied "handshake_denied"
    }
    FORBIDDEN "handshake_denied" "No request of this host is registering this route." {
        /// The handshake belongs to no registering step.
        HandshakeUnexpected "handshake_unexpected"
    }
    NOT_FOUND "no_route" "No route matches this path. Expected /in/{tenant}/{route}, or /in/{route} for an app." {
        /// No route matches the path.
        NoRoute "no_route"
    }
    METHOD_NOT_ALLOWED "method_not_allowed" "Webhooks must use POST." {
        /// The method is not POST.
        Method "method_not_allowed"
    }
    NOT_FOUND "unknown_callback" "This is not a callback URL of this host, or its run has been deleted." {
        /// The token of a callback URL is malformed or forged, or its run or tenant is gone.
        CallbackUnknown "callback_unknown"
    }
    METHOD_NOT_ALLOWED "method_not_allowed" "Requests to a callback URL must use POST or PUT." {
        /// The method is neither POST nor PUT.
        CallbackMethod "callback_method"
    }
    CONFLICT "callback_used" "This callback URL has already received its request. It accepts only one." {
        /// The callback URL has been used.
        CallbackUsed "callback_used"
    }
    GONE "callback_gone" "The run that created this callback URL has ended." {
        /// The run of the callback URL is done.
        CallbackGone "callback_gone"
    }
    PAYLOAD_TOO_LARGE "too_large"
    "The request body exceeds what the run can receive. The callback URL still accepts a smaller one." {
        /// The body exceeds the limit of intake, or the pack's limit on signals.
        CallbackTooLarge "callback_too_large"
    }
    REQUEST_TIMEOUT "body_timeout" "Timed out reading the request body." {
        /// The body did not arrive before the deadline.
        BodyTimeout "body_timeout"
    }
    PAYLOAD_TOO_LARGE "too_large" "The request body exceeds the size limit." {
        /// The body exceeds the size limit.
        TooLarge "too_large"
    }
    PAYLOAD_TOO_LARGE "too_large" "The batch has too many events, or too much JSON around them. Send smaller batches." {
        /// The batch exceeds a limit of `split`.
        BatchTooLarge "batch_too_large"
    }
    URI_TOO_LONG "too_large" "The query exceeds the size limit." {
        /// The query is too long once it is masked and escaped.
        QueryTooLong "query_too_long"
    }
    REQUEST_HEADER_FIELDS_TOO_LARGE "too_large" "Content-Type exceeds the size limit." {
        /// The content type is longer than an Event's can be.
        ContentTypeTooLong "content_type_too_long"
    }
    UNSUPPORTED_MEDIA_TYPE "content_encoding"
    "Content-Encoding is not supported. Send the body uncompressed." {
        /// The body is compressed, and the signature does not match the compressed bytes.
        ContentEncoding "content_encoding"
    }
    SERVICE_UNAVAILABLE "unavailable" "The request may not have been stored. Retry after the delay in Retry-After." {
        /// The limit on in-flight requests is reached.
        RequestsFull "requests_full"
        /// The limit on in-flight bytes is reached.
        BytesFull "bytes_full"
        /// The tenant has used its share of the limits on in-flight requests and bytes.
        TenantFull "tenant_full"
        /// The incomplete body was evicted to free memory for newer ones.
        UploadsFull "uploads_full"
        /// The connection was evicted to make room for a newer one.
        ConnectionsFull "connections_full"
        /// The host is shutting down.
        Stopping "stopping"
        /// The store's write queue is full.
        StoreBusy "store_busy"
        /// The store cannot write.
        StoreUnavailable "store_unavailable"
        /// A value exceeds a database limit, such as `max_allowed_packet`, which the operator must raise.
        Unstorable "unstorable"
        /// The route's secret is missing or is not a valid key.
        SecretInvalid "secret_invalid"
        /// The route's signature covers the URL, but `intake.public_url` is not set.
        PublicUrlUnset "public_url_unset"
        /// The keys of a JSON Web Token's issuer cannot be fetched.
        KeysUnavailable "keys_unavailable"
    }
    SERVICE_UNAVAILABLE "quota_exceeded"
    "The tenant has reached its storage quota, so the request was not stored. Retry later, or ask the operator to raise the quota." {
        /// The tenant has reached its storage quota.
        QuotaExceeded "quota_exceeded"
    }
    SERVICE_UNAVAILABLE "tenant_disabled"
    "The tenant is disabled, so the request was not stored. Retry once the operator has enabled it." {
        /// The tenant is disabled.
        TenantDisabled "tenant_disabled"
    }
    SERVICE_UNAVAILABLE "parking_full"
    "Some events belong to no tenant that can take them, and there is no room to park them. Retry later." {
        /// The app has reached a bound on parked events.
        ParkingFull "parking_full"
        /// Events of connected accounts arrive faster than they can be parked.
        ParkingBusy "parking_busy"
    }
    SERVICE_UNAVAILABLE "unknown"
    "The request may or may not have been stored. Retry it; without a dedup key it may be stored twice." {
        /// The commit is unconfirmed.
        StoreUnknown "store_unknown"
        /// The deadline passed before the commit completed.
        CommitTimeout "commit_timeout"
    }
}

/// A durable webhook, stored by this request or an earlier one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Accepted {
    pub(super) receipt_id: ReceiptId,
    pub(super) events: Vec<EventId>,
    /// How many of the events were stored already.
    pub(super) duplicates: usize,
    /// The run of the first event, if this request created it.
    pub(super) new_run: Option<WorkItemId>,
    pub(super) dedup: DedupStatus,
}

/// What became of the events of a request to an app's route. It identifies neither tenants nor Events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Distribution {
    /// New Events of tenants.
    pub(super) stored: usize,
    /// Events that were stored or parked already.
    pub(super) duplicates: usize,
    pub(super) parked: usize,
    /// Events of accounts that no tenant has connected, for which there was no room to park them. They are lost, but
    /// acknowledged, so that they cannot fail the request for the other accounts.
    pub(super) dropped: usize,
}

/// Builds the default response to a request on the route of an app.
pub(super) fn distributed(Distribution { stored, duplicates, parked, dropped }: Distribution) -> Response<Full<Bytes>> {
    let counts = format!(r#"{{"stored":{stored},"duplicates":{duplicates},"parked":{parked},"dropped":{dropped}}}"#);
    json(StatusCode::ACCEPTED, counts)
}

/// Whether a webhook is new or a duplicate. The name is the outcome in metrics and spans.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum DedupStatus {
    /// Stored by this request.
    Stored,
    /// Stored by an earlier request.
    Duplicate,
}

/// Builds the default response to a durable webhook.
pub(super) fn accepted(Accepted { receipt_id, events, dedup, .. }: &Accepted) -> Response<Full<Bytes>> {
    let events = Vec::from_iter(events.iter().map(|event| format!(r#""{event}""#))).join(",");
    let duplicate = *dedup == DedupStatus::Duplicate;
    json(StatusCode::ACCEPTED, format!(r#"{{"receipt":"{receipt_id}","events":[{events}],"duplicate":{duplicate}}}"#))
}

/// Builds a response that a manifest or a flow has chosen. Its status and headers were validated when it was
/// chosen, so the conversions here do not fail.
pub(super) fn chosen(StepResponse { status, headers, body, .. }: &StepResponse) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.clone()));
    *response.status_mut() = StatusCode::from_u16(*status).unwrap_or_default();
    response.headers_mut().extend(headers.iter().filter_map(|header| {
        Some((HeaderName::try_from(&header.name).ok()?, HeaderValue::from_maybe_shared(header.value.clone()).ok()?))
    }));
    protect(response)
}

/// Adds [`PROTECTIVE_HEADERS`] to a response whose content a pack, a tenant or the sender influences.
fn protect(mut response: Response<Full<Bytes>>) -> Response<Full<Bytes>> {
    let has_body = !response.body().is_end_stream();
    let headers = response.headers_mut();
    if has_body {
        headers.entry(CONTENT_TYPE).or_insert(TEXT);
    }
    for (name, value) in PROTECTIVE_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Response to a handshake.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HandshakeReply {
    /// `200` with a plain text body.
    Text(String),
    /// `200` with a JSON body.
    Json(String),
    /// `200` with this header and no body.
    Header(HeaderName, HeaderValue),
    /// `204` with no body.
    Empty,
}

/// Builds a handshake response.
pub(super) fn handshake(reply: HandshakeReply) -> Response<Full<Bytes>> {
    protect(match reply {
        HandshakeReply::Text(text) => Response::new(Full::new(text.into())),
        HandshakeReply::Json(text) => json(StatusCode::OK, text),
        HandshakeReply::Header(name, value) => {
            let mut response = Response::new(Full::default());
            response.headers_mut().insert(name, value);
            response
        }
        HandshakeReply::Empty => {
            let mut response = Response::new(Full::default());
            *response.status_mut() = StatusCode::NO_CONTENT;
            response
        }
    })
}

/// Builds the error response for a rejected request.
pub(super) fn rejected(rejection: Rejection, entropy: &dyn Entropy) -> Response<Full<Bytes>> {
    let mut response = json(rejection.status(), Bytes::from_static(rejection.body().as_bytes()));
    let headers = response.headers_mut();
    if rejection.status() == StatusCode::SERVICE_UNAVAILABLE {
        headers.insert(RETRY_AFTER, retry_after(entropy));
    }
    let (name, value) = match rejection {
        Rejection::Method => (ALLOW, "POST"),
        Rejection::CallbackMethod => (ALLOW, "POST, PUT"),
        Rejection::ContentEncoding => (ACCEPT_ENCODING, "identity"),
        Rejection::Stopping | Rejection::ConnectionsFull | Rejection::BodyTimeout => (CONNECTION, "close"),
        _ => return response,
    };
    headers.insert(name, HeaderValue::from_static(value));
    response
}

fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Serializes the `503` for a connection that is evicted before a request head has arrived, which hyper cannot send.
pub(super) fn eviction_notice(entropy: &dyn Entropy) -> Vec<u8> {
    let body = Rejection::ConnectionsFull.body();
    let head = format!(
        "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {}\r\nretry-after: ",
        body.len()
    );
    [head.as_bytes(), retry_after(entropy).as_bytes(), b"\r\n\r\n", body.as_bytes()].concat()
}

/// Returns a random delay in whole seconds, so that clients rejected together do not retry together.
pub fn retry_after(entropy: &dyn Entropy) -> HeaderValue {
    let mut bytes = [0; 2];
    entropy.fill(&mut bytes);
    HeaderValue::from(1 + u16::from_le_bytes(bytes) % RETRY_AFTER_SECONDS_MAX)
}

#[cfg(test)]
mod tests;
