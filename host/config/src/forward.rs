//! `[forward.NAME]`: turns a few keys into a pack that runs the built-in forwarding flow.

use forebay_core::model::destination::Destinations;
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::names::{DestinationName, RouteName, SecretName};
use forebay_settings::{Report, section};
use forebay_wasm::{FORWARD_BYTES_MAX, PackFile, verify_names};
use serde_json::json;

use super::sections::IntakeConfig;
use forebay_supervisor::CONFIGURED_VERSION;

section! {
    /// Verifies the webhooks at `/in/{tenant}/NAME` and forwards them unchanged. Appears as the pack `forward-NAME`.
    #[schemars(extend("required" = ["verify", "to"]))]
    pub(super) struct RawForward {
        /// A provider preset, `basic` for HTTP Basic authentication, or `plain` for no verification. Required.
        #[schemars(extend("enum" = verify_names()), example = &"github")]
        verify: Option<String> = None,
        /// Name of the secret that verifies requests. Defaults to `NAME`. For `meta`, the secret `NAME-verify-token`
        /// holds the token of its handshake.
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
        let pack = self.build(name, self.verify.as_deref()?, self.to.as_deref()?);
        let pack = pack.map_err(|(key, reason)| report.reject(&format!("forward.{name}{key}"), reason)).ok()?;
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

    /// An error consists of the key's path within the table, and the reason.
    fn build(&self, name: &str, verify: &str, to: &[String]) -> Result<PackFile, (&'static str, String)> {
        let name: RouteName = name.parse().map_err(|error| ("", format!("is invalid: {error}")))?;
        if to.iter().any(|name| DestinationName::parse_configured(name).is_err()) {
            return Err((
                ".to",
                "must contain destination names: put each URL in a `[destinations.NAME]` table".to_owned(),
            ));
        }
        // Arrays of strings have the same syntax in JSON and TOML.
        let mut lines = vec![
            format!("name = 'forward-{name}'"),
            format!("version = '{CONFIGURED_VERSION}'"),
            format!("destinations = {}", json!(to)),
            format!("forward.types = {}", json!(self.types)),
            format!("[[routes]]\npath = '{name}'\nverify = '{verify}'"),
        ];
        if let Some(secret) = self.secret.as_deref().or((verify != "plain").then_some(name.as_str())) {
            let secret: SecretName = secret.parse().map_err(|_| {
                (".secret", "must be the name of a file in the secrets directory, not its content".to_owned())
            })?;
            lines.push(format!("secret = '{secret}'"));
        }
        if let Some(pointer) = &self.order_by {
            if !pointer.starts_with('/') {
                return Err((".order_by", "must be a JSON pointer, such as `/repository/id`".to_owned()));
            }
            lines.push(format!("ordering = 'source'\nsource_key.pointer = {}", json!(pointer)));
        }
        if verify == "meta" {
            lines.push(format!("handshake = {{ scheme = 'meta', secret = '{name}-verify-token' }}"));
        }
        PackFile::encode(&lines.join("\n"), &[]).and_then(|file| PackFile::parse(&file)).map_err(|error| {
            // The user has not seen the manifest, so positions in it would not help.
            let first = error.0.lines().next().unwrap_or_default();
            let reason = first.split_once(": ").map_or(first, |(_, reason)| reason);
            ("", format!("is invalid: {}", reason.replace("routes[0].", "")))
        })
    }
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
    pack.manifest.destinations.iter().filter_map(check).collect()
}
