//! `[[readers]]`: the hosts that a pack may read from and the secret headers added to its requests.

use std::time::Duration;

use forebay_core::model::names::{DestinationName, ReaderName, SecretName};
use forebay_core::model::pack::{Reader, SecretHeader};
use http::HeaderName;
use http::uri::Authority;
use schemars::JsonSchema;
use serde::Deserialize;

use super::values::{Invalid, Parsed, default, invalid, unique};

const PREFIX_BYTES_MAX: usize = 64;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawReader {
    /// Name by which the guest refers to the reader.
    #[schemars(example = &"contacts")]
    pub(super) name: Parsed<ReaderName>,
    /// Destination to read from, sharing its base URL, credential and rate limits with steps and messages.
    pub(super) destination: Option<Parsed<DestinationName>>,
    /// Instead of `destination`: allowed hosts, as `name` or `name:port`. The scheme is always HTTPS.
    #[schemars(length(min = 1, max = 16), example = ["api.example.com"])]
    hosts: Option<Vec<String>>,
    /// Maximum keys per request.
    #[schemars(range(min = 1, max = 1_000), example = 100)]
    max_keys: u32,
    /// Maximum response size.
    #[serde(default = "default::<1_024>")]
    #[schemars(range(min = 1, max = 16_384))]
    response_kib: u32,
    /// Timeout for one request.
    #[schemars(range(min = 1, max = 300_000))]
    timeout_ms: Option<u64>,
    /// Client error statuses that the guest decodes, instead of the read failing.
    #[serde(default)]
    #[schemars(length(max = 16), inner(range(min = 400, max = 499)))]
    decoded_statuses: Vec<u16>,
    /// Credentials that the host adds to each request.
    #[serde(default)]
    #[schemars(length(max = 8))]
    secret_headers: Vec<RawSecretHeader>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawSecretHeader {
    /// Header name.
    #[schemars(example = &"authorization")]
    header: Parsed<HeaderName>,
    /// Name of the secret that holds the value.
    #[schemars(example = &"api-token")]
    secret: Parsed<SecretName>,
    /// Text before the secret, such as `Bearer `.
    #[serde(default)]
    prefix: String,
}

impl RawReader {
    pub(super) fn check(self) -> Result<Reader, Invalid> {
        unique("secret_headers", self.secret_headers.iter().map(|entry| &entry.header.0))?;
        let destination = self.destination.map(|name| name.0);
        if destination.is_some() == self.hosts.is_some() {
            return invalid("destination", "or `hosts` must be set, but not both");
        }
        if destination.is_some() && !self.secret_headers.is_empty() {
            return invalid("secret_headers", "cannot be used with `destination`, which has its own credential");
        }
        Ok(Reader {
            name: self.name.0,
            destination,
            hosts: unique("hosts", self.hosts.unwrap_or_default())?
                .iter()
                .map(|host| parse_host(host))
                .collect::<Result<_, _>>()?,
            keys_max: self.max_keys,
            response_bytes_max: u64::from(self.response_kib) * 1_024,
            timeout: self.timeout_ms.map(Duration::from_millis),
            decoded_statuses: unique("decoded_statuses", self.decoded_statuses)?,
            secret_headers: self.secret_headers.into_iter().map(RawSecretHeader::check).collect::<Result<_, _>>()?,
        })
    }
}

impl RawSecretHeader {
    fn check(self) -> Result<SecretHeader, Invalid> {
        if self.prefix.len() > PREFIX_BYTES_MAX || !self.prefix.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return invalid("secret_headers", "must have prefixes of at most 64 printable ASCII characters");
        }
        Ok(SecretHeader { name: self.header.0, prefix: self.prefix, secret: self.secret.0 })
    }
}

fn parse_host(text: &str) -> Result<Authority, Invalid> {
    match text.parse::<Authority>() {
        Ok(host) if !text.contains('@') && !host.host().is_empty() && text == text.to_ascii_lowercase() => Ok(host),
        _ => invalid(
            "hosts",
            "must contain lowercase host names like `api.example.com`, with an optional port and no scheme",
        ),
    }
}
