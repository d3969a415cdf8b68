//! `[forward.NAME]`: turns a few keys into a pack that runs the built-in forwarding flow.

use forebay_core::model::destination::Destinations;
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::names::{DestinationName, SecretName};
use forebay_core::model::pack::CONFIGURED_VERSION;
use forebay_toml_schema::{Problem, Report, section};
use forebay_wasm::{FORWARD_BYTES_MAX, PackFile, verify_names};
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

impl RawForward {
    /// Builds the pack, recording any problems in `report`.
    pub(super) fn check(self, name: &str, intake: &IntakeConfig, report: &mut Report) -> Option<PackFile> {
        // Schema validation has already reported missing keys.
        let document = self.to_manifest(name, self.verify.as_deref()?, self.to.as_deref()?);
        let mut reject = |key: &str, reason: &str| report.reject(&format!("forward.{name}{key}"), reason);
        let document = document.map_err(|(key, reason)| reject(key, reason)).ok()?;
        let mut manifest_report = Report::default();
        let Some(pack) = PackFile::from_document(&document, &mut manifest_report) else {
            for Problem { key, reason } in manifest_report.into_problems() {
                reject(key.as_deref().map_or("", source_key), &reason);
            }
            return None;
        };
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
    /// them. An error consists of the key's path within the table, and the reason.
    fn to_manifest(&self, name: &str, verify: &str, to: &[String]) -> Result<Value, (&'static str, &'static str)> {
        if to.iter().any(|name| DestinationName::parse_configured(name).is_err()) {
            return Err((".to", "must contain destination names: put each URL in a `[destinations.NAME]` table"));
        }
        if self.secret.as_ref().is_some_and(|secret| secret.parse::<SecretName>().is_err()) {
            return Err((".secret", "must be the name of a file in the secrets directory, not its content"));
        }
        let mut route = json!({ "path": name, "verify": verify });
        if let Some(secret) = self.secret.as_deref().or((verify != "plain").then_some(name)) {
            route["secret"] = json!(secret);
        }
        if let Some(pointer) = &self.order_by {
            route["ordering"] = json!("source");
            route["source_key"] = json!({ "pointer": pointer });
        }
        Ok(json!({
            "name": format!("forward-{name}"),
            "version": CONFIGURED_VERSION,
            "destinations": to,
            "forward": { "types": self.types },
            "routes": [route],
        }))
    }
}

/// Returns the key of the table from which `manifest_key` derives. The others derive from the table's name.
fn source_key(manifest_key: &str) -> &'static str {
    const KEYS: [(&str, &str); 4] = [
        ("destinations", ".to"),
        ("forward.types", ".types"),
        ("routes[0].secret", ".secret"),
        ("routes[0].source_key", ".order_by"),
    ];
    KEYS.into_iter().find(|(prefix, _)| manifest_key.starts_with(prefix)).map_or("", |(_, key)| key)
}

/// Returns warnings about the destinations of a forward.
pub(super) fn check_destinations(pack: &PackFile, destinations: &Destinations) -> Vec<String> {
    let is_ordered = pack.manifest.routes.iter().any(|route| route.source_key.is_some());
    let check = |name| match destinations.get(name) {
        None => {
            Some(format!("`[destinations.{name}]` is missing: forwarded events wait unless the API has created it"))
        }
        Some(destination) if is_ordered && destination.ordering == Ordering::None => {
            Some(format!("`[destinations.{name}]` ignores the order of `order_by`: add `ordering = \"exact\"`"))
        }
        Some(_) => None,
    };
    pack.manifest.destination_names().filter_map(check).collect()
}
