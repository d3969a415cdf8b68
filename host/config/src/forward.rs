//! `[forward.NAME]`: turns a few keys into a pack that runs the built-in forwarding flow.
//!
//! The table is translated into a pack manifest, which is validated like any other. The operator has never seen that
//! manifest, so each of its problems is reported under the key of the table from which it derives.
//!
//! The table names destinations instead of listing URLs, because pending messages need an identity that survives an
//! edit.

use forebay_core::model::destination::Destinations;
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::names::{DestinationName, SecretName};
use forebay_core::model::pack::CONFIGURED_VERSION;
use forebay_toml_schema::{Problem, Report, section};
use forebay_wasm::{FORWARD_BYTES_MAX, PackFile, verify_names};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::sections::IntakeConfig;

section! {
    /// Verifies the webhooks at `/in/{tenant}/NAME` and forwards them unchanged. Appears as the pack `forward-NAME`.
    #[schemars(extend("required" = ["verify", "to"]))]
    pub(super) struct RawForward {
        /// A provider preset, `basic` for HTTP Basic authentication, or `plain` for no verification. Required.
        #[schemars(extend("enum" = verify_names()), example = &"github")]
        verify: Option<String> = None,
        /// Name of the secret that verifies requests. Defaults to `NAME`. If the provider's handshake has a token of
        /// its own, that is in the secret `NAME-verify-token`.
        secret: Option<String> = None,
        /// Identifies duplicate webhooks: `{ header = "NAME" }`, `{ pointer = "/id" }`, `body` for a hash of the body,
        /// or `none` to forward every request. Required with `basic` and `plain`.
        dedup_key: Option<DedupKey> = None,
        /// Event types to forward. A trailing `*` matches any suffix. If empty, all events are forwarded.
        #[schemars(length(max = 256))]
        types: Vec<String> = Vec::new(),
        /// Names of the destinations that each receive every forwarded event. Required.
        #[schemars(length(min = 1, max = 16), example = &["app"])]
        to: Option<Vec<String>> = None,
        /// JSON pointer into the body, such as `/repository/id`. Events with the same value are forwarded in order of
        /// arrival. The destinations need an `ordering` other than `none`.
        order_by: Option<String> = None,
    }
}

/// The forms of a manifest's `dedup_key` that a forward can have.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
enum DedupKey {
    Name(DedupName),
    Location(DedupLocation),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum DedupName {
    Body,
    None,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum DedupLocation {
    Header(String),
    Pointer(String),
}

/// A value that should be a name, but is not. The messages are phrased to follow the key.
#[derive(Debug, Clone, Copy, thiserror::Error)]
enum InvalidName {
    #[error("must contain destination names: put each URL in a `[destinations.NAME]` table")]
    Destination,
    #[error("must be the name of a file in the secrets directory, not its content")]
    Secret,
}

impl InvalidName {
    /// Returns the key of the table that has the value.
    fn key(self) -> &'static str {
        match self {
            Self::Destination => "to",
            Self::Secret => "secret",
        }
    }
}

impl RawForward {
    /// Builds the pack, recording any problems in `report`.
    pub(super) fn check(self, name: &str, intake: &IntakeConfig, report: &mut Report) -> Option<PackFile> {
        // Schema validation has already reported missing keys.
        let document = match self.to_manifest(name, self.verify.as_deref()?, self.to.as_deref()?) {
            Ok(document) => document,
            Err(error) => {
                report.reject(&format!("forward.{name}.{}", error.key()), error);
                return None;
            }
        };
        let mut manifest_report = Report::default();
        let Some(pack) = PackFile::from_document(&document, &mut manifest_report) else {
            for Problem { key, reason } in manifest_report.into_problems() {
                let suffix = key.as_deref().map_or("", source_key);
                report.reject(&format!("forward.{name}{suffix}"), reason);
            }
            return None;
        };
        // To check such a signature, the host must know the URL that the provider has used, and it does not trust
        // `Host`.
        if intake.public_url.is_none() && pack.manifest.routes.iter().any(|route| route.verification.signs_uri()) {
            let reason = "signs the webhook's URL: set `intake.public_url`, or pass --public-url to `forebay forward`";
            report.reject(&format!("forward.{name}.verify"), reason);
        }
        if intake.body_bytes_max > FORWARD_BYTES_MAX {
            let reason =
                format!("must not exceed {}, the most that `forward.{name}` can send", FORWARD_BYTES_MAX >> 20);
            report.reject("intake.body_max_mib", reason);
        }
        Some(pack)
    }

    /// Returns the pack's manifest. Values that may be misplaced credentials are checked here, so that no error quotes
    /// them.
    fn to_manifest(&self, name: &str, verify: &str, to: &[String]) -> Result<Value, InvalidName> {
        if to.iter().any(|name| DestinationName::parse_configured(name).is_err()) {
            return Err(InvalidName::Destination);
        }
        if self.secret.as_ref().is_some_and(|secret| secret.parse::<SecretName>().is_err()) {
            return Err(InvalidName::Secret);
        }
        let mut route = json!({ "path": name, "verify": verify });
        if let Some(secret) = self.secret.as_deref().or((verify != "plain").then_some(name)) {
            route["secret"] = json!(secret);
        }
        if let Some(key) = &self.dedup_key {
            route["dedup_key"] = json!(key);
        }
        if let Some(pointer) = &self.order_by {
            // Events with the same source key run one after another. That orders the messages that they queue, but only
            // a destination with an `ordering` also delivers them in that order.
            route["ordering"] = json!("source");
            route["source_key"] = json!({ "pointer": pointer });
        }
        Ok(json!({
            "name": format!("forward-{name}"),
            // This version tells a generated pack from one that an operator has installed.
            "version": CONFIGURED_VERSION,
            "destinations": to,
            "forward": { "types": self.types },
            "routes": [route],
        }))
    }
}

/// Returns the key of the table from which `manifest_key` derives, with a leading dot. It is empty for the manifest
/// keys that derive from the table's name.
fn source_key(manifest_key: &str) -> &'static str {
    const KEYS: [(&str, &str); 5] = [
        ("destinations", ".to"),
        ("forward.types", ".types"),
        ("routes[0].dedup_key", ".dedup_key"),
        ("routes[0].secret", ".secret"),
        ("routes[0].source_key", ".order_by"),
    ];
    KEYS.into_iter().find(|(prefix, _)| manifest_key.starts_with(prefix)).map_or("", |(_, key)| key)
}

/// Returns warnings about the destinations of a forward.
pub(super) fn check_destinations(pack: &PackFile, destinations: &Destinations) -> Vec<String> {
    let is_ordered = pack.manifest.routes.iter().any(|route| route.source_key.is_some());
    let mut warnings = Vec::new();
    for name in pack.manifest.destination_names() {
        let problem = match destinations.get(name) {
            None => "is missing: forwarded events wait unless the API has created it",
            Some(destination) if is_ordered && destination.ordering == Ordering::None => {
                "ignores the order of `order_by`: remove `ordering = \"none\"`"
            }
            Some(_) => continue,
        };
        warnings.push(format!("`[destinations.{name}]` {problem}"));
    }
    warnings
}
