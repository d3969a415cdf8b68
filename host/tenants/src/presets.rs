//! Presets for well-known APIs.
//!
//! A preset is a file in `presets/`. Its `[destination]` and `[credential]` tables supply defaults for the keys of a
//! destination and a credential, so an operator can express anything that a preset can. The rest of the file holds
//! sources and test cases.
//!
//! Expanding a preset on every read would deliver corrections with each upgrade, but hosts of two versions would
//! disagree. A configuration file is expanded at each start, which is safe because it has no credentials. An API with a
//! host per customer has a URL under `.invalid`, so a credential that lacks the host reaches nobody else.
//!
//! Invariant: a preset is expanded before a document is stored, and its name is not kept. A later version of a preset
//! therefore cannot send a stored secret to another host.

use std::sync::LazyLock;

use forebay_core::model::idempotence::Idempotence;
use forebay_core::model::names::{CredentialName, DestinationName};
use forebay_core::model::pack::DeclaredDestination;
use forebay_core::model::url;
use forebay_toml_schema::{Report, closest};
use serde_json::{Map, Value};

macro_rules! presets {
    ($($name:literal)+) => {
        &[$(($name, include_str!(concat!("../presets/", $name, ".toml")))),+]
    };
}

/// The name and TOML text of each preset. Of two with the same URL, the first is suggested.
const FILES: &[(&str, &str)] = presets! {
    "aws-s3" "aws-sqs" "github" "github-app" "gitlab" "google" "google-service-account" "hubspot" "jira" "linear"
    "linkedin" "marketo" "meta" "microsoft-graph" "notion" "openai" "salesforce" "shopify" "slack" "stripe" "twilio"
    "zendesk" "zoom" "zoom-app"
};

static PRESETS: LazyLock<Vec<ApiPreset>> =
    LazyLock::new(|| FILES.iter().map(|(name, text)| ApiPreset::parse(name, text)).collect());

/// The keys of a credential that name an endpoint of its provider.
const ENDPOINTS: [&str; 7] =
    ["token_url", "authorize_url", "refresh_url", "revoke_url", "installation_token_url", "installations_url", "check"];

type Document = Map<String, Value>;

/// Reason why a preset cannot be applied. Messages are phrased to follow the key's name: "`preset` must …".
#[derive(Debug, thiserror::Error)]
pub enum PresetError {
    /// No preset has the given name.
    #[error("must be one of {names}{hint}", names = ApiPreset::names().join(", "))]
    Unknown {
        /// A sentence that suggests a similar name, or an empty string.
        hint: String,
    },
    /// The credential states another `type` than the preset's.
    #[error("is `{preset}`, whose credential has the type {kind}: omit either `type` or `preset`")]
    OtherType {
        /// The preset's name.
        preset: &'static str,
        /// The preset's `type`, as a JSON string.
        kind: &'static Value,
    },
    /// The credential moves one endpoint to another host, but would inherit others from the preset.
    #[error(
        "is `{preset}`, and `{moved}` has another host, whose grants must not reach the preset's: also set \
         `{keys}`, or decline a key with null (`KEY=` on the command line)",
        keys = .inherited.join("`, `")
    )]
    PartlyMoved {
        /// The preset's name.
        preset: &'static str,
        /// The key of an endpoint that has been moved.
        moved: &'static str,
        /// The keys of the endpoints that would be inherited.
        inherited: Vec<&'static str>,
    },
    /// The credential lacks a key that the provider requires.
    #[error("is `{preset}`, which needs `{key}`")]
    MissingKey {
        /// The preset's name.
        preset: &'static str,
        /// The missing key.
        key: String,
    },
}

/// The defaults for calling one API.
#[derive(Debug)]
pub struct ApiPreset {
    /// The value of the key `preset` that selects it.
    pub name: &'static str,
    /// Defaults for a destination.
    pub destination: Document,
    /// Defaults for a credential, including its `type`.
    pub credential: Document,
    /// Keys without which the provider refuses a credential that is otherwise valid. A dot names a table's entry.
    required: Vec<String>,
    /// The other keys of the file: its sources, examples and test cases.
    pub evidence: Value,
}

impl ApiPreset {
    fn parse(name: &'static str, text: &str) -> Self {
        let mut file = Report::default().parse_toml(name, text).expect("a preset should be valid TOML");
        let required: Option<_> = serde_json::from_value(file["required"].take()).expect("`required` should list keys");
        let required = required.unwrap_or_default();
        let mut table = |key: &str| serde_json::from_value(file[key].take()).expect("a preset should have both tables");
        Self { name, destination: table("destination"), credential: table("credential"), required, evidence: file }
    }

    /// Returns all presets in name order.
    pub fn all() -> &'static [Self] {
        &PRESETS
    }

    /// Returns the names of all presets.
    pub fn names() -> Vec<&'static str> {
        FILES.iter().map(|(name, _)| *name).collect()
    }

    /// Returns the preset called `name`.
    ///
    /// # Errors
    ///
    /// [`PresetError::Unknown`] if there is no such preset.
    pub fn find(name: &str) -> Result<&'static Self, PresetError> {
        Self::all().iter().find(|preset| preset.name == name).ok_or_else(|| {
            let names = Self::names();
            let hint = closest(name, &names).map(|name| format!("; did you mean `{name}`?")).unwrap_or_default();
            PresetError::Unknown { hint }
        })
    }

    /// Returns `true` if the provider signs webhooks with something other than the client secret.
    pub fn needs_webhook_secrets(&self) -> bool {
        // No key states this, but the file's example credential has `webhook_secrets` exactly if they are needed.
        self.evidence.pointer("/example/credential/webhook_secrets").is_some()
    }

    /// Replaces the key `preset` of the destination `name` with the preset's values for the keys that `document` lacks.
    ///
    /// Returns the preset, if there is one.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::find`].
    pub fn expand_destination(name: &str, document: &mut Document) -> Result<Option<&'static Self>, PresetError> {
        let Some(preset) = Self::take(document)? else { return Ok(None) };
        let mut defaults = preset.destination.clone();
        // A tenant's own destination cannot have more than the default deadline.
        if name.parse().is_ok_and(|name: DestinationName| name.is_owned()) {
            defaults.remove("deadline_ms");
        }
        add_defaults(document, &defaults);
        Ok(Some(preset))
    }

    /// Like [`Self::expand_destination`], for a credential.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::find`], and if `document` has another type than the preset, moves only some of its endpoints,
    /// or lacks a key that it requires.
    pub fn expand_credential(document: &mut Document) -> Result<(), PresetError> {
        let Some(preset) = Self::take(document)? else { return Ok(()) };
        let kind = &preset.credential["type"];
        if document.get("type").is_some_and(|own| own != kind) {
            return Err(PresetError::OtherType { preset: preset.name, kind });
        }
        if let Some((moved, inherited)) = partial_move(&preset.credential, document) {
            return Err(PresetError::PartlyMoved { preset: preset.name, moved, inherited });
        }
        add_defaults(document, &preset.credential);
        match preset.required.iter().find(|key| !is_supplied(document, key)) {
            Some(key) => Err(PresetError::MissingKey { preset: preset.name, key: key.clone() }),
            None => Ok(()),
        }
    }

    /// Returns the preset for a pack's destination: the one with its URL's origin or, without a URL, with its name.
    pub fn suggest(declared: &DeclaredDestination) -> Option<&'static Self> {
        let namesake = Self::all().iter().find(|preset| preset.name == declared.name.as_str());
        let Some(url) = &declared.url else { return namesake };
        namesake.into_iter().chain(Self::all()).find(|preset| {
            let base = preset.destination.get("url").and_then(|base| url::parse(base.as_str()?).ok());
            base.is_some_and(|base| url::is_same_origin(&base, url))
        })
    }

    /// Returns the writes that the preset declares safe to repeat.
    pub fn idempotence(&self) -> Idempotence {
        let value = |key: &str| self.destination.get(key).cloned().unwrap_or_default();
        let requests = serde_json::from_value(value("idempotent")).unwrap_or_default();
        let key_hours = serde_json::from_value(value("idempotency_key_hours")).unwrap_or_default();
        Idempotence::parse(&requests, key_hours).unwrap_or_default()
    }

    /// Returns the command with which an operator creates a pack's destination, and thereby approves its URL.
    ///
    /// A pack only declares the destinations that it needs, and cannot create them. `app` is the OAuth2 client or form
    /// through which the pack expects tenants to connect to this one, if any.
    pub fn creation_command(declared: &DeclaredDestination, app: Option<&CredentialName>) -> String {
        let preset = Self::suggest(declared);
        let url = match &declared.url {
            Some(url) => Some(format!("url={url}")),
            None if preset.is_some_and(|preset| preset.destination.contains_key("url")) => None,
            None => Some("url=https://…".to_owned()),
        };
        // A preset's destination already uses the credential that has the preset's name.
        let app = app.filter(|app| preset.is_none_or(|preset| preset.name != app.as_str()));
        let keys =
            [preset.map(|preset| format!("preset={}", preset.name)), url, app.map(|app| format!("credential={app}"))];
        format!("forebay destination set {} {}", declared.name, Vec::from_iter(keys.into_iter().flatten()).join(" "))
    }

    /// Removes the key `preset` from `document`, and returns the preset that it names.
    fn take(document: &mut Document) -> Result<Option<&'static Self>, PresetError> {
        let name = document.remove("preset").filter(|name| !name.is_null());
        name.map(|name| Self::find(name.as_str().unwrap_or_default())).transpose()
    }
}

/// Returns an endpoint that `change` moves away from the host that issues the tokens of `base`, and the endpoints that it
/// would inherit, if there are both. Tokens from a self-hosted server could then be sent to the public service to be
/// refreshed or revoked.
pub(crate) fn partial_move(base: &Document, change: &Document) -> Option<(&'static str, Vec<&'static str>)> {
    let issuer = origin(base, "token_url")?;
    let is_moved =
        |key: &&str| origin(base, key) == Some(issuer) && origin(change, key).is_some_and(|own| own != issuer);
    let moved = ENDPOINTS.into_iter().find(is_moved)?;
    let is_inherited = |key: &&str| origin(base, key).is_some() && !change.contains_key(*key);
    let inherited = Vec::from_iter(ENDPOINTS.into_iter().filter(is_inherited));
    (!inherited.is_empty()).then_some((moved, inherited))
}

pub(crate) fn origin<'a>(document: &'a Document, key: &str) -> Option<&'a str> {
    let (origin, _) = url::split_origin(document.get(key)?.as_str()?);
    // A `check` that is only a path moves with the other endpoints.
    (!origin.is_empty()).then_some(origin)
}

/// Returns `true` if `document` has a value at the dotted `key` that is not empty.
fn is_supplied(document: &Document, key: &str) -> bool {
    let value = match key.split_once('.') {
        Some((table, entry)) => document.get(table).and_then(|table| table.get(entry)),
        None => document.get(key),
    };
    value.is_some_and(|value| !value.is_null() && value != "" && value.as_array().is_none_or(|items| !items.is_empty()))
}

/// Adds the keys that `document` lacks. Tables, such as `headers`, are completed entry by entry. `null` declines a key.
fn add_defaults(document: &mut Document, defaults: &Document) {
    for (key, default) in defaults {
        match (document.get_mut(key), default) {
            (Some(Value::Object(own)), Value::Object(default)) => add_defaults(own, default),
            (Some(Value::Null), _) => _ = document.remove(key),
            (Some(_), _) => {}
            (None, _) => _ = document.insert(key.clone(), default.clone()),
        }
    }
}
