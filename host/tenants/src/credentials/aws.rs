//! Signs requests with AWS Signature Version 4, for credentials of the type `aws_sigv4`.
//!
//! Each [`Access`](crate::Access) with such a credential has an [`AwsSigner`], which signs every hop just before it is
//! sent.
//!
//! Signing is a sender's last change to a hop, because AWS refuses an unsigned `x-amz-` header, and the idempotency
//! header may be one. The URL is rewritten in canonical encoding, because AWS encodes it anew before checking, whereas
//! some compatible servers take it as it arrives.
//!
//! Invariants:
//! - A signature covers the host of its hop, the method, the URL and the final headers, so it is good for nothing else.
//! - The region and service come from the credential or the base URL, never from a guest.
//! - The URL is sent as it was signed, in the one spelling that all servers read alike.

mod scope;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{
    PayloadChecksumKind, PercentEncodingMode, SignableBody, SignableRequest, SigningError, SigningSettings,
    UriPathNormalizationMode,
};
use aws_sigv4::sign::v4::SigningParams;
use data_encoding::HEXLOWER;
use forebay_api::AwsSpec;
use forebay_core::http::{Hop, REDIRECTS_MAX};
use forebay_core::model::message::fold_header;
use forebay_core::model::time::Timestamp;
use forebay_core::model::url;
use forebay_platform::env::Env;
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use crate::TenantError;

/// AWS refuses longer URLs. The bound also keeps the canonical form within what `http::Uri` can hold.
const URL_BYTES_MAX: usize = 16 * 1_024;
const CONTENT_SHA256: &str = "x-amz-content-sha256";
/// The headers that make up a signature. An SDK with dummy keys sends them as placeholders.
const SIGNATURE_HEADERS: [&str; 5] =
    ["authorization", "x-amz-date", "x-amz-security-token", "x-amz-region-set", CONTENT_SHA256];
/// Headers that proxies may change.
const UNSIGNED_HEADERS: [&str; 7] =
    ["accept", "accept-encoding", "baggage", "traceparent", "tracestate", "user-agent", "x-amzn-trace-id"];
/// The bytes that are percent-encoded in a canonical request.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// What a signature can know of a request's body.
#[derive(Debug, Clone, Copy)]
pub enum SignedBody<'a> {
    /// All of it.
    Bytes(&'a [u8]),
    /// Its SHA-256 digest.
    Digest([u8; 32]),
    /// Nothing. Only valid if [`Access::needs_digest`](crate::Access::needs_digest) has returned `false`.
    Streamed,
}

/// Reason why a request cannot be signed. Repeating the same request would not help.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    /// The canonical form of the URL is too long.
    #[error("the URL is longer than the {limit} bytes that can be signed", limit = URL_BYTES_MAX)]
    UrlTooLong,
    /// The value of this header is not UTF-8.
    #[error("header `{0}` must be UTF-8 to be signed")]
    HeaderNotUtf8(HeaderName),
    /// The request announces a body in which each chunk has a signature of its own.
    #[error("the host cannot sign the chunks of a body: turn off the client's chunked signing")]
    ChunkedSigning,
    /// The signing library has refused the request.
    #[error("the request cannot be signed: {0}")]
    Refused(#[from] SigningError),
}

/// Neither the credential nor the host name of the base URL states a part of the signature's scope.
#[derive(Debug)]
pub(crate) struct MissingScope {
    /// The key of the credential that would supply it: `service` or `region`.
    pub(crate) key: &'static str,
}

/// A validated access key.
pub(crate) struct AwsKey {
    spec: AwsSpec,
    /// Strings to mask in responses.
    pub(super) secrets: Vec<String>,
}

impl AwsKey {
    pub(super) fn new(spec: &AwsSpec) -> Result<Self, TenantError> {
        let AwsSpec { access_key_id, secret_access_key, session_token, region, service } = spec;
        // The parts of the `Credential` parameter must not contain its separators.
        let values = [
            ("access_key_id", Some(access_key_id), "/,"),
            ("region", region.as_ref(), "/,"),
            ("service", service.as_ref(), "/,"),
            ("secret_access_key", Some(secret_access_key), ""),
            ("session_token", session_token.as_ref(), ""),
        ];
        for (key, value, separators) in values {
            let is_allowed = |character: char| character.is_ascii_graphic() && !separators.contains(character);
            if value.is_some_and(|value| value.is_empty() || !value.chars().all(is_allowed)) {
                let others = if separators.is_empty() { "" } else { ", slashes or commas" };
                return Err(TenantError::Invalid(format!("`{key}` must be non-empty ASCII without spaces{others}")));
            }
        }
        let mut secrets = vec![secret_access_key.clone()];
        if let Some(token) = session_token {
            // An error about the signature quotes the canonical request: as text, within JSON, and from S3 also in hex.
            let hex = Vec::from_iter(token.bytes().map(|byte| HEXLOWER.encode(&[byte]))).join(" ");
            secrets.extend([token.clone(), token.replace('/', "\\/"), hex]);
        }
        Ok(Self { spec: spec.clone(), secrets })
    }
}

/// Signs the hops of one exchange.
pub(crate) struct AwsSigner {
    key: Arc<AwsKey>,
    region: String,
    service: String,
    env: Env,
    /// The signature of each hop. Anyone who knows it can repeat the request for some minutes, so it is masked.
    signatures: [OnceLock<String>; REDIRECTS_MAX as usize + 1],
}

impl AwsSigner {
    /// Prepares to sign requests below `base`. A service or region that `key` omits is read from the host name.
    pub(crate) fn new(key: &Arc<AwsKey>, base: &Uri, env: Env) -> Result<Self, MissingScope> {
        let host = base.host().unwrap_or_default().to_ascii_lowercase();
        let (service, region) = scope::infer(&host);
        let service = key.spec.service.as_deref().or(service).ok_or(MissingScope { key: "service" })?.to_owned();
        let region = key.spec.region.as_deref().or(region).ok_or(MissingScope { key: "region" })?.to_owned();
        Ok(Self { key: Arc::clone(key), region, service, env, signatures: Default::default() })
    }

    /// Returns `true` if a server could take the header `name` for a part of the signature.
    pub(crate) fn is_signature_header(name: &HeaderName) -> bool {
        SIGNATURE_HEADERS.contains(&&*fold_header(name.as_str()))
    }

    pub(crate) fn secrets(&self) -> impl Iterator<Item = &String> {
        self.key.secrets.iter().chain(self.signatures.iter().filter_map(OnceLock::get))
    }

    /// Returns `false` if the service accepts a body that the signature does not cover.
    pub(crate) fn needs_digest(&self) -> bool {
        !self.is_s3()
    }

    fn is_s3(&self) -> bool {
        matches!(&*self.service, "s3" | "s3-object-lambda" | "s3-outposts" | "s3express")
    }

    /// Signs the request. Signature headers that it already has, such as an SDK's dummy values, are removed first.
    pub(crate) fn sign(&self, hop: &mut Hop, headers: &mut HeaderMap, body: SignedBody<'_>) -> Result<(), SignError> {
        // A retrieval is a redirect that has turned the request into a `GET` without a body, so what the guest has
        // declared about its body no longer applies.
        let declared = if hop.is_retrieval { None } else { headers.get(CONTENT_SHA256).cloned() };
        let is_replaced = |name: &&HeaderName| Self::is_signature_header(name) || *name == header::HOST;
        for name in Vec::from_iter(headers.keys().filter(is_replaced).cloned()) {
            headers.remove(name);
        }
        // AWS refuses a request that has two signatures.
        if is_presigned(&hop.url) {
            return Ok(());
        }
        let body = self.signable_body(declared.as_ref(), body)?;
        let settings = self.settings(&body);
        let target = self.canonical_url(&hop.url);
        if target.len() > URL_BYTES_MAX {
            return Err(SignError::UrlTooLong);
        }
        hop.url = target.parse::<Uri>().map_err(|_| SignError::UrlTooLong)?;

        let mut signed = Vec::with_capacity(headers.len());
        for (name, value) in headers.iter().filter(|(name, _)| !UNSIGNED_HEADERS.contains(&name.as_str())) {
            let value = str::from_utf8(value.as_bytes()).map_err(|_| SignError::HeaderNotUtf8(name.clone()))?;
            signed.push((name.as_str(), value));
        }
        let AwsSpec { access_key_id, secret_access_key, session_token, .. } = &self.key.spec;
        let identity = Credentials::new(access_key_id, secret_access_key, session_token.clone(), None, "stored").into();
        let parameters = SigningParams::builder()
            .identity(&identity)
            .region(&self.region)
            .name(&self.service)
            .time(SystemTime::UNIX_EPOCH + self.env.now().since(Timestamp::from_millis(0)))
            .settings(settings)
            .build()
            .expect("all parameters are set")
            .into();
        let request = SignableRequest::new(hop.method.as_str(), &target, signed.into_iter(), body)?;
        let (instructions, signature) = aws_sigv4::http_request::sign(request, &parameters)?.into_parts();
        let (added_headers, _) = instructions.into_parts();
        for added in added_headers {
            let mut value = HeaderValue::from_str(added.value()).expect("the key is printable ASCII");
            value.set_sensitive(true);
            headers.insert(added.name(), value);
        }
        self.signatures[hop.redirects as usize].get_or_init(|| signature);
        Ok(())
    }

    /// Chooses what to sign for the body. `declared` is the guest's `x-amz-content-sha256`, which may state an
    /// encoding.
    fn signable_body<'a>(
        &self,
        declared: Option<&HeaderValue>,
        body: SignedBody<'a>,
    ) -> Result<SignableBody<'a>, SignError> {
        Ok(match (declared.map(HeaderValue::as_bytes), body) {
            // With a digest in place of this value, S3 would take the framing of the chunks for the object's content.
            (Some(b"STREAMING-UNSIGNED-PAYLOAD-TRAILER"), _) => SignableBody::StreamingUnsignedPayloadTrailer,
            (Some(declared), _) if declared.starts_with(b"STREAMING-") => {
                return Err(SignError::ChunkedSigning);
            }
            (Some(b"UNSIGNED-PAYLOAD"), _) | (_, SignedBody::Streamed) => SignableBody::UnsignedPayload,
            // VPC Lattice does not support signed payloads.
            _ if self.service == "vpc-lattice-svcs" => SignableBody::UnsignedPayload,
            (_, SignedBody::Bytes(bytes)) => SignableBody::Bytes(bytes),
            (_, SignedBody::Digest(digest)) => SignableBody::Precomputed(HEXLOWER.encode(&digest)),
        })
    }

    fn settings(&self, body: &SignableBody<'_>) -> SigningSettings {
        let mut settings = SigningSettings::default();
        // An S3 path is an object's key, so it is signed without being normalized or encoded a second time.
        if self.is_s3() {
            settings.percent_encoding_mode = PercentEncodingMode::Single;
            settings.uri_path_normalization_mode = UriPathNormalizationMode::Disabled;
        }
        let is_hashed = matches!(body, SignableBody::Bytes(_) | SignableBody::Precomputed(_));
        // The `x-amz-content-sha256` header is how a server learns that the body is unsigned. S3, OpenSearch Serverless
        // and Glacier require it in any case.
        if !is_hashed || self.is_s3() || matches!(&*self.service, "aoss" | "glacier") {
            settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        }
        settings
    }

    /// Encodes the query, and the path for S3, as AWS's SDKs do.
    ///
    /// Some servers check the signature against what they receive, and others decode that and encode it again. They
    /// also disagree about `+`. Here it is a space in the query, as in a form, and a plus sign in the path.
    fn canonical_url(&self, url: &Uri) -> String {
        let path = if self.is_s3() { reencode(url.path(), ESCAPED_IN_PATH) } else { url.path().to_owned() };
        let query = url.query().unwrap_or_default().replace('+', " ");
        let mut pairs = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let name_and_value = Vec::from_iter(pair.splitn(2, '=').map(|part| reencode(part, ESCAPED)));
            pairs.push(name_and_value.join("="));
        }
        let query = pairs.join("&");
        format!("{}{path}{}{query}", url::origin(url), if query.is_empty() { "" } else { "?" })
    }
}

/// Decodes the percent escapes of `text`, and then encodes exactly the `escaped` bytes.
fn reencode(text: &str, escaped: &'static AsciiSet) -> String {
    percent_encode(&Vec::from_iter(percent_decode_str(text)), escaped).to_string()
}

fn is_presigned(url: &Uri) -> bool {
    url.query().is_some_and(|query| query.split('&').any(|pair| pair.starts_with("X-Amz-Signature=")))
}
