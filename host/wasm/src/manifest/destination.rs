//! Validates the manifest's `destinations`, which are the APIs that a pack may call.
//!
//! An operator creates each destination, with its real URL and credential. The manifest only names it, and may add
//! defaults for the requests that its flows make to it. Such a request is a step: the host sends and retries it, and
//! the flow awaits the result.

use std::time::Duration;

use forebay_core::model::idempotence::{Idempotence, IdempotentRequests};
use forebay_core::model::names::DestinationName;
use forebay_core::model::pack::DeclaredDestination;
use forebay_core::model::step::Retries;
use forebay_core::model::url::{self, HostPattern};
use http::Uri;
use schemars::JsonSchema;
use serde::Deserialize;

use super::values::{Invalid, NameOr, Parsed, invalid, unique};

/// An entry of `destinations`.
pub(super) type DestinationEntry = NameOr<Parsed<DestinationName>, RawDestination>;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawDestination {
    /// Name of the destination, which the operator creates.
    #[schemars(example = &"github")]
    name: Parsed<DestinationName>,
    /// The API's public base URL. A request for a URL below it goes to this destination, and so to the base URL that the
    /// operator has set.
    #[schemars(example = &"https://api.github.com")]
    url: Option<String>,
    /// Other hosts that requests and redirects may go to, without the credential: a name, `*.DOMAIN` or `*`.
    #[serde(default)]
    #[schemars(length(max = 32))]
    hosts: Vec<Parsed<HostPattern>>,
    /// Time that an attempt of a step may wait for its response or for more of it, instead of the destination's deadline.
    #[schemars(range(min = 1, max = 900_000))]
    timeout_ms: Option<u64>,
    /// Number of attempts after which the host stops retrying a step. By default, it retries for at least 72 hours.
    #[schemars(range(min = 1, max = 1_000_000))]
    attempts: Option<u32>,
    /// Time from the start of a step after which no attempt begins.
    #[schemars(range(min = 1, max = 2_592_000_000_u64))]
    retry_time_ms: Option<u64>,
    /// Statuses that the host does not retry, but passes to the flow at once.
    #[serde(default)]
    #[schemars(length(max = 32), inner(range(min = 100, max = 599)))]
    allow: Vec<u16>,
    /// The writes that are safe to repeat after an unknown outcome: `true` for all, or patterns such as `/search` and
    /// `PATCH /issues/*`. Any other `POST` or `PATCH` is held instead.
    #[serde(default)]
    idempotent: IdempotentRequests,
    /// Hours for which the API remembers an idempotency key. Set it only if the API honours such keys.
    #[schemars(range(min = 1, max = 8_760))]
    idempotency_key_hours: Option<u16>,
}

impl DestinationEntry {
    pub(super) fn name(&self) -> &DestinationName {
        match self {
            Self::Name(name) | Self::Table(RawDestination { name, .. }) => &name.0,
        }
    }

    /// `urls` holds the URLs of the entries before this one, and receives its own.
    pub(super) fn check(self, urls: &mut Vec<(DestinationName, String)>) -> Result<DeclaredDestination, Invalid> {
        let table = match self {
            Self::Name(name) => return Ok(name.0.into()),
            Self::Table(table) => table,
        };
        let idempotence = Idempotence::parse(&table.idempotent, table.idempotency_key_hours)
            .or_else(|error| invalid("idempotent", error.to_string()))?;
        let RawDestination { name: Parsed(name), url, hosts, timeout_ms, attempts, retry_time_ms, allow, .. } = table;
        let url = url.as_deref().map(check_url).transpose()?;
        // A flow can request a full URL instead of naming a destination. The host then finds the destination by this
        // key, which must therefore be unambiguous.
        if let Some(url) = &url {
            let text = url.to_string().trim_end_matches('/').to_owned();
            if let Some((other, _)) = urls.iter().find(|(_, other)| *other == text) {
                let reason = format!("is also the URL of `{other}`: remove one, and call that destination by its name");
                return invalid("url", reason);
            }
            urls.push((name.clone(), text));
        }
        let hosts = unique("hosts", hosts.into_iter().map(|pattern| pattern.0))?;
        let retries = Retries { attempts, time: retry_time_ms.map(Duration::from_millis), allow };
        let timeout = timeout_ms.map(Duration::from_millis);
        Ok(DeclaredDestination { url, hosts, timeout, retries, idempotence, ..name.into() })
    }
}

/// Normalizes the URL like those that it is compared with.
fn check_url(text: &str) -> Result<Uri, Invalid> {
    if text.contains(['?', '#']) {
        return invalid("url", "must not contain a query or a fragment: the operator can add parameters");
    }
    // Operators copy the URL into a shell to create the destination, so it must not contain the shell's special
    // characters. A URL that differs between tenants belongs in their bindings, which override a destination's
    // settings.
    if text.contains(|character: char| "*{}<>$'\"`;&|()!".contains(character)) {
        return invalid("url", "must be one literal URL: omit it if each tenant has its own, and let them bind that");
    }
    url::normalize(text).and_then(|url| url::parse(&url)).or_else(|error| invalid("url", error.to_string()))
}
