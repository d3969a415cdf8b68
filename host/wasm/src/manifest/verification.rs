//! Validates a route's `verify` key, which says how webhooks are authenticated, and its `handshake` key, which names
//! the challenge with which a provider tests the URL before it sends any.
//!
//! Every signature scheme has a key, and covers either the body or a one-time token and its time. A timestamp is only
//! checked if it is signed.

use std::time::Duration;

use forebay_core::model::handshake::Handshake;
use forebay_core::model::names::{RouteName, SecretName};
use forebay_core::model::url::{self, Host};
use forebay_core::model::verification::{
    Algorithm, JwtScheme, KeyFormat, SignatureEncoding, SignatureFormat, SignatureHash, SignatureLocation,
    SignatureScheme, SignedPart, TimestampLocation, TimestampRule, TimestampUnit, UriForm, Verification,
};
use http::HeaderName;
use schemars::JsonSchema;
use serde::Deserialize;

use super::presets::PRESETS;
use super::values::{Invalid, NameOr, Parsed, Pointer, default, forbid, invalid};

const ONLY_FOR_JWT: &str = "has no effect unless `verify` is a JWT: remove it";

pub(super) type RawVerify = NameOr<VerifyName, RawScheme>;
pub(super) type RawHandshake = NameOr<HandshakeName, RawHandshakeTable>;

#[derive(Deserialize, JsonSchema)]
#[serde(transparent)]
pub(super) struct VerifyName(#[schemars(extend("enum" = verify_names()))] String);

/// Returns the names that a route's `verify` accepts.
pub fn verify_names() -> Vec<&'static str> {
    ["plain", "basic"].into_iter().chain(PRESETS.iter().map(|(name, _)| *name)).collect()
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawScheme {
    /// A shared token, a signature algorithm, or a JSON Web Token in `Authorization`.
    #[schemars(example = &"hmac")]
    scheme: SchemeName,
    /// Header that holds the signature or token.
    header: Option<Parsed<HeaderName>>,
    /// In place of `header`: the query parameter that holds a shared token.
    #[schemars(length(min = 1))]
    query: Option<String>,
    /// In place of `header`: a JSON pointer to a signature in the body.
    pointer: Option<Pointer>,
    /// Hash function of an HMAC. Defaults to `sha256`.
    hash: Option<SignatureHash>,
    /// Format of an HMAC's secret. Defaults to `raw`.
    key: Option<KeyFormat>,
    /// Layout of the header. Defaults to the bare signature.
    form: Option<SignatureFormat>,
    /// Encoding of the signature. Required, except for a shared token.
    encoding: Option<SignatureEncoding>,
    /// Parts that are concatenated and signed. Defaults to the body.
    #[schemars(length(max = 16))]
    signed: Option<Vec<RawSignedPart>>,
    /// Location and tolerance of the request's timestamp.
    timestamp: Option<RawTimestamp>,
    /// The issuers that a JWT may name. Required for a JWT.
    #[schemars(length(min = 1, max = 8))]
    issuers: Option<Vec<String>>,
    /// The claim of a JWT that must equal a value of the route's secret, such as `sub`. Required for a JWT.
    sender_claim: Option<String>,
}

/// The settings of a JWT that are keys of the route, so that it can override those of its preset.
pub(super) struct JwtKeys {
    pub(super) jwks_url: Option<String>,
    pub(super) audience: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum SchemeName {
    SharedToken,
    Hmac,
    EcdsaP256,
    Ed25519,
    Jwt,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum RawSignedPart {
    Body,
    Payload,
    Form,
    Method,
    Uri,
    UriAnyPort,
    UriHubspot,
    Timestamp,
    Header(Parsed<HeaderName>),
    Pointer(Pointer),
    Literal(String),
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RawTimestamp {
    /// Header that holds the timestamp.
    header: Option<Parsed<HeaderName>>,
    /// Field of the signature header that holds the timestamp.
    field: Option<String>,
    pointer: Option<Pointer>,
    /// Unit of a number. Defaults to `seconds`. An RFC 3339 time needs none.
    unit: Option<TimestampUnit>,
    /// Maximum difference from the host's clock.
    #[serde(default = "default::<300>")]
    #[schemars(range(min = 1, max = 604_800))]
    window_seconds: u32,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(super) enum HandshakeName {
    Meta,
    Dropbox,
    MicrosoftGraph,
    X,
    Slack,
    Zoom,
    Discord,
    Head,
    Get,
    Woocommerce,
    Asana,
    Notion,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RawHandshakeTable {
    /// Only `meta` has a secret of its own.
    #[schemars(example = &"meta")]
    scheme: HandshakeName,
    /// Name of the secret that holds the verification token, instead of `PATH-verify-token`.
    #[schemars(example = &"verify-token")]
    secret: Parsed<SecretName>,
}

pub(super) fn is_plain(verify: &RawVerify) -> bool {
    matches!(verify, NameOr::Name(name) if name.0 == "plain")
}

/// Returns a route's verification. Presets must already be expanded.
///
/// A *preset* is the built-in definition of a provider's webhooks. Expanding it replaces its name in `verify` with its
/// scheme, so only `plain` and `basic` remain as names.
pub(super) fn check_verify(
    verify: RawVerify,
    secret: Option<SecretName>,
    jwt: JwtKeys,
) -> Result<Verification, Invalid> {
    if !matches!(verify, NameOr::Table(RawScheme { scheme: SchemeName::Jwt, .. })) {
        forbid(&[("jwks_url", jwt.jwks_url.is_some()), ("audience", jwt.audience.is_some())], ONLY_FOR_JWT)?;
    }
    let is_plain = is_plain(&verify);
    match (verify, secret) {
        (_, None) if is_plain => Ok(Verification::Plain),
        (_, Some(_)) if is_plain => {
            invalid("secret", "has no effect when `verify` is `plain`: remove it or choose a scheme")
        }
        (_, None) => invalid(
            "secret",
            "is missing: add e.g. `secret = \"webhook\"`, the name of a file in the secrets directory",
        ),
        (NameOr::Name(name), Some(secret)) if name.0 == "basic" => Ok(Verification::Basic { secret }),
        (NameOr::Name(_), Some(_)) => invalid("verify", "is not a known preset"),
        (NameOr::Table(scheme), Some(secret)) => scheme.check(secret, jwt),
    }
}

impl RawScheme {
    fn check(self, secret: SecretName, jwt: JwtKeys) -> Result<Verification, Invalid> {
        let Self {
            scheme,
            header,
            query,
            pointer,
            hash,
            key,
            form,
            encoding,
            signed,
            timestamp,
            issuers,
            sender_claim,
        } = self;
        let has_hmac_keys = hash.is_some() || key.is_some();
        let has_signature_keys = form.is_some() || encoding.is_some() || signed.is_some() || timestamp.is_some();
        let has_location = header.is_some() || query.is_some() || pointer.is_some();
        let algorithm = match scheme {
            SchemeName::Jwt if has_hmac_keys || has_signature_keys || has_location => {
                return invalid("verify", "accepts only `scheme`, `issuers` and `sender_claim` for a JWT");
            }
            SchemeName::Jwt => return Ok(Verification::Jwt { scheme: jwt.check(issuers, sender_claim)?, secret }),
            _ if issuers.is_some() => return invalid("verify.issuers", ONLY_FOR_JWT),
            _ if sender_claim.is_some() => return invalid("verify.sender_claim", ONLY_FOR_JWT),
            SchemeName::SharedToken if has_hmac_keys || has_signature_keys || pointer.is_some() => {
                return invalid("verify", "accepts only `scheme` and `header` or `query` for a shared token");
            }
            SchemeName::SharedToken => {
                return match (header, query) {
                    (Some(Parsed(header)), None) => Ok(Verification::SharedToken { header, secret }),
                    (None, Some(parameter)) => Ok(Verification::QueryToken { parameter, secret }),
                    _ => invalid("verify", "must have exactly one of the keys header, query"),
                };
            }
            SchemeName::Hmac => {
                Algorithm::Hmac { hash: hash.unwrap_or(SignatureHash::Sha256), key: key.unwrap_or(KeyFormat::Raw) }
            }
            _ if has_hmac_keys => return invalid("verify", "cannot have `hash` or `key` with a public-key scheme"),
            SchemeName::EcdsaP256 => Algorithm::EcdsaP256,
            SchemeName::Ed25519 => Algorithm::Ed25519,
        };
        let location = match (header, pointer, query) {
            (Some(header), None, None) => SignatureLocation::Header(header.0),
            (None, Some(pointer), None) => SignatureLocation::Pointer(pointer.0),
            (_, _, Some(_)) => return invalid("verify.query", "is only for `scheme = \"shared-token\"`"),
            _ => return invalid("verify", "must have exactly one of the keys header, pointer"),
        };
        let Some(encoding) = encoding else {
            return invalid("verify.encoding", "is missing: add e.g. `encoding = \"hex\"`");
        };
        let form = form.unwrap_or(SignatureFormat::Prefixed(String::new()));
        let timestamp = timestamp.map(|rule| rule.check(&form)).transpose()?;
        let signed = signed.map_or(vec![SignedPart::Body], |parts| parts.into_iter().map(signed_part).collect());
        match location {
            SignatureLocation::Header(_) => check_coverage(&signed, timestamp.as_ref())?,
            SignatureLocation::Pointer(_) => check_single_use(&signed, timestamp.as_ref())?,
        }
        let scheme = SignatureScheme { algorithm, location, form, encoding, signed, timestamp };
        Ok(Verification::Signature { scheme, secret })
    }
}

impl JwtKeys {
    fn check(self, issuers: Option<Vec<String>>, sender_claim: Option<String>) -> Result<JwtScheme, Invalid> {
        let Some(issuers) = issuers else {
            return invalid("verify.issuers", "is missing: add e.g. `issuers = [\"https://id.example\"]`");
        };
        // An issuer signs tokens for all of its users, and each of them chooses the audience.
        let Some(sender_claim) = sender_claim.filter(|claim| !["", "iss", "aud"].contains(&claim.as_str())) else {
            return invalid("verify.sender_claim", "must be the claim that names the sender, such as `sub` or `email`");
        };
        let Some(text) = self.jwks_url else {
            return invalid("jwks_url", "is missing: add the URL of the issuer's keys");
        };
        let jwks_url = url::parse(&text).or_else(|error| invalid("jwks_url", error.to_string()))?;
        let is_loopback = matches!(Host::from_url(&jwks_url), Ok(Host::Address(address)) if address.is_loopback());
        if jwks_url.scheme_str() != Some("https") && !is_loopback {
            return invalid("jwks_url", "must begin with https://: whoever changes the keys can forge webhooks");
        }
        Ok(JwtScheme { jwks_url, issuers, audience: self.audience, sender_claim })
    }
}

fn signed_part(part: RawSignedPart) -> SignedPart {
    match part {
        RawSignedPart::Body => SignedPart::Body,
        RawSignedPart::Payload => SignedPart::Payload,
        RawSignedPart::Form => SignedPart::Form,
        RawSignedPart::Method => SignedPart::Method,
        RawSignedPart::Uri => SignedPart::Uri(UriForm::AsRequested),
        RawSignedPart::UriAnyPort => SignedPart::Uri(UriForm::AnyPort),
        RawSignedPart::UriHubspot => SignedPart::Uri(UriForm::HubSpot),
        RawSignedPart::Timestamp => SignedPart::Timestamp,
        RawSignedPart::Header(name) => SignedPart::Header(name.0),
        RawSignedPart::Pointer(pointer) => SignedPart::Pointer(pointer.0),
        RawSignedPart::Literal(text) => SignedPart::Literal(text),
    }
}

/// Checks that the signature covers the body and the timestamp.
fn check_coverage(signed: &[SignedPart], timestamp: Option<&TimestampRule>) -> Result<(), Invalid> {
    const KEY: &str = "verify.signed";
    if !signed.iter().any(SignedPart::covers_body) {
        return invalid(KEY, "must contain \"body\": an unsigned body can be forged");
    }
    // `form` is Twilio's scheme, which signs the fields of a form. Any other body is covered only by its hash in a
    // query parameter.
    if signed.contains(&SignedPart::Form) && !signed.iter().any(|part| matches!(part, SignedPart::Uri(_))) {
        return invalid(KEY, "must contain \"uri\" with \"form\": the URI carries the hash of non-form bodies");
    }
    match (signed.contains(&SignedPart::Timestamp), timestamp.map(|rule| &rule.location)) {
        (true, None) => {
            invalid(KEY, "contains \"timestamp\": specify its location with `timestamp = { header = \"..\" }`")
        }
        // A timestamp in the body is covered by the body's signature.
        (true, Some(_)) | (false, None | Some(TimestampLocation::Pointer(_))) => Ok(()),
        (false, Some(_)) => invalid("verify.timestamp", "is not in `signed`: an unsigned timestamp can be forged"),
    }
}

/// Checks that a signature in the body covers a token, which makes it unique, and a timestamp, which bounds the time
/// for which intake has to remember it.
fn check_single_use(signed: &[SignedPart], timestamp: Option<&TimestampRule>) -> Result<(), Invalid> {
    const KEY: &str = "verify.signed";
    if signed.iter().any(SignedPart::covers_body) || !signed.iter().any(|part| matches!(part, SignedPart::Pointer(_))) {
        return invalid(KEY, "must contain the `{ pointer = \"..\" }` of a one-time token, in place of the body");
    }
    if timestamp.is_none() || !signed.contains(&SignedPart::Timestamp) {
        return invalid(KEY, "must contain \"timestamp\", with its location in `timestamp`: a token must expire");
    }
    Ok(())
}

impl RawTimestamp {
    fn check(self, form: &SignatureFormat) -> Result<TimestampRule, Invalid> {
        const KEY: &str = "verify.timestamp";
        let location = match (self.header, self.field, self.pointer) {
            (Some(header), None, None) => TimestampLocation::Header(header.0),
            (None, None, Some(pointer)) => TimestampLocation::Pointer(pointer.0),
            (None, Some(field), None) if matches!(form, SignatureFormat::Fields(_)) => TimestampLocation::Field(field),
            (None, Some(_), None) => {
                return invalid(KEY, "needs a signature header with fields: add `form = { field = \"v1\" }`");
            }
            _ => return invalid(KEY, "must have exactly one of the keys header, field, pointer"),
        };
        let window = Duration::from_secs(self.window_seconds.into());
        Ok(TimestampRule { location, unit: self.unit.unwrap_or(TimestampUnit::Seconds), window })
    }
}

/// Returns the handshake of the route at `path`.
pub(super) fn check_handshake(
    raw: RawHandshake,
    path: &RouteName,
    verification: &Verification,
) -> Result<Handshake, Invalid> {
    let handshake = match raw {
        NameOr::Table(RawHandshakeTable { scheme: HandshakeName::Meta, secret }) => {
            Handshake::Meta { secret: secret.0 }
        }
        NameOr::Table(_) => return invalid("handshake.scheme", "takes no secret: write `handshake = \"..\"`"),
        NameOr::Name(HandshakeName::Meta) => match format!("{path}-verify-token").parse() {
            Ok(secret) => Handshake::Meta { secret },
            Err(_) => return invalid("path", "is too long to name the secret of the handshake"),
        },
        NameOr::Name(HandshakeName::Dropbox) => Handshake::Dropbox,
        NameOr::Name(HandshakeName::MicrosoftGraph) => Handshake::MicrosoftGraph,
        NameOr::Name(HandshakeName::X) => Handshake::X,
        NameOr::Name(HandshakeName::Slack) => Handshake::Slack,
        NameOr::Name(HandshakeName::Zoom) => Handshake::Zoom,
        NameOr::Name(HandshakeName::Discord) => Handshake::Discord,
        NameOr::Name(HandshakeName::Head) => Handshake::Head,
        NameOr::Name(HandshakeName::Get) => Handshake::Get,
        NameOr::Name(HandshakeName::Woocommerce) => Handshake::WooCommerce,
        NameOr::Name(HandshakeName::Asana) => Handshake::Asana,
        NameOr::Name(HandshakeName::Notion) => Handshake::Notion,
    };
    // Some providers expect the answer to their challenge to be signed with the route's secret.
    if handshake.uses_route_secret() && verification.secret().is_none() {
        return invalid("handshake", "requires the route's secret: choose a `verify` that has one");
    }
    Ok(handshake)
}
