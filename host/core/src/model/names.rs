//! User-chosen names of tenants, packs, routes, readers, destinations and secrets.
//!
//! Each is a cheaply cloned newtype around `Arc<str>`, validated once when parsed.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::redact::{may_be_credential, quotable};
use crate::text::{string_schema, text_form};

/// Maximum name length in bytes.
pub const NAME_BYTES_MAX: usize = 63;

/// Error returned when parsing an invalid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a valid {kind} name: {hint}")]
pub struct ParseNameError {
    text: String,
    kind: &'static str,
    hint: &'static str,
}

/// The names that [`check_name`] accepts, as a regular expression.
const NAME_PATTERN: &str = "[a-z0-9][a-z0-9_-]{0,62}";
const SYNTAX_HINT: &str = "use 1-63 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit";
/// The same for [`check_owner_name`].
const OWNER_PATTERN: &str = "[a-z0-9][a-z0-9_-]{0,61}";
const OWNER_HINT: &str = "use 1-62 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit";

/// Like the other checks below, this returns the hint for a [`ParseNameError`] if the name is invalid.
fn check_name(text: &str) -> Result<(), &'static str> {
    let bytes = text.as_bytes();
    let is_valid = bytes.len() <= NAME_BYTES_MAX
        && bytes.first().is_some_and(|first| first.is_ascii_lowercase() || first.is_ascii_digit())
        && bytes.iter().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_'));
    if is_valid { Ok(()) } else { Err(SYNTAX_HINT) }
}

/// A tenant's name is one byte shorter than other names. That leaves room for the `_` of its
/// [notifier](TenantName::notifier), the pseudo-tenant that owns the notifications about it.
fn check_owner_name(text: &str) -> Result<(), &'static str> {
    if text.len() < NAME_BYTES_MAX && check_name(text).is_ok() { Ok(()) } else { Err(OWNER_HINT) }
}

/// Also accepts the name of a notifier, because messages and lanes can have one.
fn check_tenant_name(text: &str) -> Result<(), &'static str> {
    check_owner_name(text.strip_prefix(NOTIFIER_PREFIX).unwrap_or(text))
}

/// Also rejects a pasted key, which would otherwise appear in every "missing secret" error.
fn check_secret_name(text: &str) -> Result<(), &'static str> {
    if may_be_credential(text) {
        return Err("it looks like a key; write the key to a file in the secrets directory, and use that file's name");
    }
    check_name(text)
}

fn check_credential_name(text: &str) -> Result<(), &'static str> {
    if may_be_credential(text) {
        return Err("it looks like a token; store the token with `forebay credential set NAME`, and use that name");
    }
    check_name(text)
}

fn check_destination_name(text: &str) -> Result<(), &'static str> {
    match text.split_once('.') {
        Some((owner, name)) => check_owner_name(owner).and(check_name(name)),
        None => check_name(text.strip_prefix(TIMER_PREFIX).unwrap_or(text)),
    }
}

fn check_message_type(text: &str) -> Result<(), &'static str> {
    let is_valid = (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'*');
    if is_valid { Ok(()) } else { Err("use 1-128 printable ASCII characters other than space and `*`") }
}

fn check_type_pattern(text: &str) -> Result<(), &'static str> {
    if text == "*" {
        return Ok(());
    }
    check_message_type(text.strip_suffix('*').unwrap_or(text)).map_err(|_| "use a type, or a prefix followed by `*`")
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        name!($(#[$doc])* $name, $kind, check_name);
    };
    ($(#[$doc:meta])* $name:ident, $kind:literal, $check:ident) => {
        name!($(#[$doc])* $name, $kind, $check, NAME_PATTERN);
    };
    ($(#[$doc:meta])* $name:ident, $kind:literal, $check:ident, $pattern:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Returns the name as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = ParseNameError;

            fn from_str(text: &str) -> Result<Self, ParseNameError> {
                $check(text).map_err(|hint| ParseNameError { text: quotable(text), kind: $kind, hint })?;
                Ok(Self(text.into()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, f)
            }
        }

        text_form!($name, string_schema().pattern(Some(format!("^{}$", $pattern))));
    };
}

name!(
    /// Name of a tenant, which has its own events, secrets and share of every queue.
    TenantName,
    "tenant",
    check_tenant_name,
    format!("{NOTIFIER_PREFIX}?{OWNER_PATTERN}")
);
name!(
    /// Name of a pack.
    PackName,
    "pack"
);
name!(
    /// Name of a route: the last segment of `/in/{tenant}/{route}`.
    RouteName,
    "route"
);
name!(
    /// Name of a pack's signals, such as `decision`.
    SignalName,
    "signal"
);
name!(
    /// Name of an emitted value or a stream in a run's feed, such as `answer`.
    FeedName,
    "value or stream"
);
name!(
    /// Name of a pack's batch reader.
    ReaderName,
    "reader"
);
name!(
    /// Name of a stored credential, unique within its tenant.
    CredentialName,
    "credential",
    check_credential_name
);
name!(
    /// Name of one of a tenant's connections to an app.
    ConnectionName,
    "connection"
);
name!(
    /// Name of an API token, unique within its tenant.
    TokenName,
    "token"
);
name!(
    /// Name of an operator-provided secret.
    SecretName,
    "secret",
    check_secret_name
);

name!(
    /// Type of a message, such as `invoice.paid`, to which destinations can subscribe.
    MessageType,
    "message type",
    check_message_type,
    "[!-)+-~]{1,128}"
);
name!(
    /// A type, or a prefix followed by `*`.
    TypePattern,
    "type pattern",
    check_type_pattern,
    "([*]|[!-)+-~]{1,128}[*]?)"
);

/// Starts the names that no tenant can be given.
const NOTIFIER_PREFIX: char = '_';

const DEFAULT_CONNECTION: &str = "default";

impl Default for ConnectionName {
    fn default() -> Self {
        Self(DEFAULT_CONNECTION.into())
    }
}

impl ConnectionName {
    /// Returns `true` for `default`, the name that applies unless the application gives one.
    pub fn is_default(&self) -> bool {
        self.as_str() == DEFAULT_CONNECTION
    }
}

impl TenantName {
    /// Returns the owner of the notifications about this tenant, such as `_acme`.
    ///
    /// Notifications tell the operator's application about changes to runs and connections. They are queued under this
    /// pseudo-tenant, so that the tenant cannot see or pause them, and its quota and state do not affect them.
    #[must_use]
    pub fn notifier(&self) -> Self {
        Self(format!("{NOTIFIER_PREFIX}{self}").into())
    }

    /// Returns the tenant that a [notifier](Self::notifier) reports on. Any other name is returned as it is.
    #[must_use]
    pub fn real_tenant(&self) -> Self {
        self.0.strip_prefix(NOTIFIER_PREFIX).map_or_else(|| self.clone(), |name| Self(name.into()))
    }

    /// Returns `true` for the name of a [notifier](Self::notifier), which can be neither configured nor created.
    pub fn is_reserved(&self) -> bool {
        self.0.starts_with(NOTIFIER_PREFIX)
    }
}

impl From<&SignalName> for RouteName {
    /// Returns the name that stands in for the route in the stored Event of a signal that did not arrive as a webhook.
    fn from(name: &SignalName) -> Self {
        Self(Arc::clone(&name.0))
    }
}

impl SecretName {
    /// The start of the names of the secrets of *registered routes*. A flow subscribes such a route to a provider's
    /// webhooks, and the host stores the secret of that subscription for the tenant.
    pub const REGISTERED_PREFIX: &str = "registered-";

    /// Returns `true` for the name of a registered route's secret, which only the host writes.
    pub fn is_registered(&self) -> bool {
        self.as_str().starts_with(Self::REGISTERED_PREFIX)
    }

    /// Returns the name of the secret of a registered route, or `None` if the route's own is too long.
    pub fn for_route(route: &RouteName) -> Option<Self> {
        format!("{}{route}", Self::REGISTERED_PREFIX).parse().ok()
    }
}

impl TypePattern {
    /// Returns `true` if the pattern covers the type `name`.
    pub fn matches(&self, name: &str) -> bool {
        self.0.strip_suffix('*').map_or(*self.0 == *name, |prefix| name.starts_with(prefix))
    }
}

name!(
    /// Address of a message.
    ///
    /// | Form | Receiver |
    /// |---|---|
    /// | `crm` | A destination that all tenants share |
    /// | `acme.hooks` | A destination that tenant `acme` owns |
    /// | `timer:github` | A pack's timers |
    /// | `type:invoice.paid` | The subscribers of a type. Only in a guest's output, and never stored |
    DestinationName,
    "destination",
    check_destination_name,
    format!("({TIMER_PREFIX}|{OWNER_PATTERN}[.])?{NAME_PATTERN}")
);

/// Cannot collide with configured names, which never contain a colon.
const TIMER_PREFIX: &str = "timer:";
const TYPE_PREFIX: &str = "type:";

impl DestinationName {
    /// Returns the destination of `pack`'s timers. They are queued like other messages, but go to the pack's own flow
    /// when they are due, instead of being sent.
    pub fn for_timers(pack: &PackName) -> Self {
        Self(format!("{TIMER_PREFIX}{pack}").into())
    }

    /// Parses the `type:` form. Returns `None` if `text` has another form.
    pub fn parse_subscribers(text: &str) -> Option<Result<Self, ParseNameError>> {
        Some(text.strip_prefix(TYPE_PREFIX)?.parse::<MessageType>().map(|_| Self(text.into())))
    }

    /// Returns the type if this addresses its subscribers.
    pub fn message_type(&self) -> Option<MessageType> {
        Some(MessageType(self.0.strip_prefix(TYPE_PREFIX)?.into()))
    }

    /// Parses the name of a destination of `owner`, or of a shared one.
    ///
    /// # Errors
    ///
    /// Fails if `name` is not a valid name for such a destination.
    pub fn within(owner: Option<&TenantName>, name: &str) -> Result<Self, ParseNameError> {
        owner.map_or_else(|| Self::parse_configured(name), |owner| format!("{owner}.{name}").parse())
    }

    fn split_owner(&self) -> Option<(&str, &str)> {
        // A dot in a message type does not separate an owner.
        if self.0.starts_with(TYPE_PREFIX) {
            return None;
        }
        self.0.split_once('.')
    }

    /// Returns the tenant that owns the destination, if any.
    pub fn owner(&self) -> Option<TenantName> {
        self.split_owner().map(|(owner, _)| TenantName(owner.into()))
    }

    /// Returns `true` if a tenant owns the destination.
    pub fn is_owned(&self) -> bool {
        self.split_owner().is_some()
    }

    /// Returns `false` if another tenant owns the destination.
    pub fn is_usable_by(&self, tenant: &TenantName) -> bool {
        self.split_owner().is_none_or(|(owner, _)| owner == tenant.as_str())
    }

    /// Returns the name without its owner.
    pub fn local_name(&self) -> &str {
        self.split_owner().map_or(self.as_str(), |(_, name)| name)
    }

    /// Returns the metric label value. All owned destinations share one, so that tenants cannot add time series.
    pub fn metric_label(&self) -> &str {
        if self.is_owned() { "tenant" } else { self.as_str() }
    }

    /// Parses the name of a shared destination. Rejects the other forms.
    ///
    /// # Errors
    ///
    /// Fails unless `text` is a valid name without an owner or a prefix.
    pub fn parse_configured(text: &str) -> Result<Self, ParseNameError> {
        check_name(text).map_err(|hint| ParseNameError { text: quotable(text), kind: "destination", hint })?;
        Ok(Self(text.into()))
    }

    /// Returns the pack if this names a pack's timers.
    pub fn pack(&self) -> Option<PackName> {
        Some(PackName(self.0.strip_prefix(TIMER_PREFIX)?.into()))
    }

    /// Returns `true` if this names a pack's timers rather than a configured destination.
    pub fn is_timer(&self) -> bool {
        self.0.starts_with(TIMER_PREFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_validated_on_parse() {
        for valid in ["a", "0", "github", "acme-2_eu", &"x".repeat(62)] {
            assert_eq!(valid.parse::<TenantName>().unwrap().as_str(), valid);
        }
        for invalid in ["", "-a", "_", "__a", "A", "a/b", "a.b", "ä", "a b", &"x".repeat(63)] {
            assert!(invalid.parse::<TenantName>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn notifier_is_a_reserved_name_that_owns_no_destination() {
        for name in ["acme", &"x".repeat(62)] {
            let tenant: TenantName = name.parse().unwrap();
            let notifier = tenant.notifier();
            assert_eq!(notifier.as_str(), format!("_{name}"), "no other tenant has the same");
            assert!(notifier.is_reserved() && !tenant.is_reserved());
            assert_eq!(notifier.as_str().parse::<TenantName>().unwrap(), notifier);
            assert!(DestinationName::within(Some(&notifier), "hooks").is_err());
        }
        assert!("_a".parse::<PackName>().is_err());
        let longest = "x".repeat(NAME_BYTES_MAX);
        assert!(longest.parse::<PackName>().is_ok() && format!("{longest}.hooks").parse::<DestinationName>().is_err());
    }

    #[test]
    fn pasted_key_is_not_a_secret_name() {
        let key = "8f742231b10e8888abcd99aaabbb85a5";
        assert!(key.parse::<SecretName>().unwrap_err().to_string().starts_with("`<redacted>` is not"));
        assert!(key.parse::<TenantName>().is_ok());
    }

    #[test]
    fn timer_names_are_distinct_from_configured_names() {
        let pack: PackName = "github".parse().unwrap();
        let timers = DestinationName::for_timers(&pack);
        assert_eq!((timers.as_str(), timers.pack(), timers.is_timer()), ("timer:github", Some(pack), true));
        assert_eq!(timers.as_str().parse::<DestinationName>().unwrap(), timers);
        let plain: DestinationName = "github".parse().unwrap();
        assert_eq!((plain.pack(), plain.is_timer()), (None, false));
        assert!(DestinationName::parse_configured("timer:github").is_err(), "timer names cannot be configured");
        for invalid in ["timer:", "timer:timer:a", "timers:a", "a:b", "timer:A", "timer:a.b", "a.b.c", "a.", "type:a"] {
            assert!(invalid.parse::<DestinationName>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn owned_destination_is_usable_only_by_its_owner() {
        let tenant: TenantName = "acme".parse().unwrap();
        for (name, is_usable) in
            [("crm", true), ("acme.crm", true), ("acme2.crm", false), ("ac.crm", false), ("crm.acme", false)]
        {
            assert_eq!(name.parse::<DestinationName>().unwrap().is_usable_by(&tenant), is_usable, "{name}");
        }
    }
}
