//! Declarative request authentication schemes, declared in manifests and enforced by intake.

use std::time::Duration;

use http::{HeaderName, Uri};

use super::names::SecretName;

/// Authentication method of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verification {
    /// No authentication, for providers that cannot sign. Relies on a secret URL or a private network.
    Plain,
    /// A header carries the secret itself.
    SharedToken {
        /// Header that carries the token.
        header: HeaderName,
        /// Secret that holds the accepted tokens.
        secret: SecretName,
    },
    /// A parameter of the query carries the secret itself, for providers that can only be given a URL.
    QueryToken {
        /// Name of the parameter.
        parameter: String,
        /// Secret that holds the accepted tokens.
        secret: SecretName,
    },
    /// HTTP Basic authentication (RFC 7617).
    Basic {
        /// Secret that holds the accepted `user:password` pairs.
        secret: SecretName,
    },
    /// The request carries a signature.
    Signature {
        /// Signature scheme.
        scheme: SignatureScheme,
        /// Secret that holds the accepted keys.
        secret: SecretName,
    },
    /// `Authorization` carries a JSON Web Token (RFC 7519), in which an issuer names the sender.
    Jwt {
        /// What the token must say, and who must have signed it.
        scheme: JwtScheme,
        /// Secret that holds the accepted senders.
        secret: SecretName,
    },
}

impl Verification {
    /// Returns the name of the required secret, if any.
    pub fn secret(&self) -> Option<&SecretName> {
        match self {
            Verification::Plain => None,
            Verification::SharedToken { secret, .. }
            | Verification::QueryToken { secret, .. }
            | Verification::Basic { secret }
            | Verification::Jwt { secret, .. }
            | Verification::Signature { secret, .. } => Some(secret),
        }
    }

    /// Returns `true` if the signature covers a form's `payload` field instead of the raw form.
    pub fn signs_payload(&self) -> bool {
        matches!(self, Verification::Signature { scheme, .. } if scheme.signed.contains(&SignedPart::Payload))
    }

    /// Returns `true` if the signature covers a one-time token instead of the body. Intake then accepts each signature
    /// with only one body.
    pub fn is_single_use(&self) -> bool {
        matches!(self, Verification::Signature { scheme, .. } if !scheme.signed.iter().any(SignedPart::covers_body))
    }

    /// Returns `true` if the signature covers the request URL.
    pub fn signs_uri(&self) -> bool {
        match self {
            Verification::Signature { scheme, .. } => {
                scheme.signed.iter().any(|part| matches!(part, SignedPart::Uri(_)))
            }
            Verification::Jwt { scheme, .. } => scheme.audience.is_none(),
            _ => false,
        }
    }
}

/// The requirements on a JSON Web Token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JwtScheme {
    /// URL of the issuer's public keys, as a JWK Set (RFC 7517).
    pub jwks_url: Uri,
    /// Accepted values of `iss`. There is at least one.
    pub issuers: Vec<String>,
    /// Required value of `aud`. Without one, that is the URL of the request.
    pub audience: Option<String>,
    /// The claim that names the sender.
    pub sender_claim: String,
}

/// Declarative description of a signature scheme.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignatureScheme {
    /// Signature algorithm.
    pub algorithm: Algorithm,
    /// Location of the signature or signatures.
    pub location: SignatureLocation,
    /// Format of the value there.
    pub form: SignatureFormat,
    /// Encoding of each signature.
    pub encoding: SignatureEncoding,
    /// Parts that are concatenated to form the signed bytes.
    pub signed: Vec<SignedPart>,
    /// Timestamp validation, if the scheme has a timestamp.
    pub timestamp: Option<TimestampRule>,
}

/// Location of a signature in a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SignatureLocation {
    /// A header.
    Header(HeaderName),
    /// An RFC 6901 pointer into the JSON body, which the signature therefore cannot cover.
    Pointer(String),
}

impl SignatureLocation {
    /// Returns the header, unless the signature is in the body.
    pub fn header(&self) -> Option<&HeaderName> {
        match self {
            Self::Header(name) => Some(name),
            Self::Pointer(_) => None,
        }
    }
}

/// Algorithm of a [`SignatureScheme`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// HMAC with a shared key.
    Hmac {
        /// Hash function.
        hash: SignatureHash,
        /// Format of the stored key.
        key: KeyFormat,
    },
    /// ECDSA P-256 with SHA-256 and DER signatures. The secret holds the provider's public key.
    EcdsaP256,
    /// Ed25519. The secret holds the provider's public key.
    Ed25519,
}

impl Algorithm {
    /// HMAC-SHA-256 keyed with the raw secret, as used by most providers.
    pub const HMAC_SHA256: Algorithm = Algorithm::Hmac { hash: SignatureHash::Sha256, key: KeyFormat::Raw };
}

/// Hash function of [`Algorithm::Hmac`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SignatureHash {
    /// HMAC-SHA-1.
    Sha1,
    /// HMAC-SHA-256.
    Sha256,
    /// HMAC-SHA-512.
    Sha512,
}

/// Format of a stored HMAC key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum KeyFormat {
    /// Raw bytes.
    Raw,
    /// Base64 with an optional `whsec_` prefix (Standard Webhooks).
    StandardWebhooks,
}

/// Format of a signature header's value.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
pub enum SignatureFormat {
    /// One signature after the given prefix, which may be empty (`sha256=…`, `v0=…`).
    #[serde(rename = "prefix")]
    Prefixed(String),
    /// Space-separated `version,signature` pairs; only the given version is checked (Standard Webhooks).
    #[serde(rename = "version")]
    VersionList(String),
    /// `name=value` pairs, separated by commas or semicolons; those with the given name are signatures (Stripe).
    #[serde(rename = "field")]
    Fields(String),
}

/// Text encoding of a signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SignatureEncoding {
    /// Hexadecimal, in either case.
    Hex,
    /// Standard base64 with padding.
    Base64,
}

/// A component of the signed bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SignedPart {
    /// The raw body.
    Body,
    /// The decoded value if the body is a form whose only field is `payload`, and otherwise the raw body (Gitea).
    Payload,
    /// Form fields sorted by name, each name followed by its value (Twilio). A non-form body is instead covered by its
    /// hex SHA-256 in the `bodySHA256` query parameter.
    Form,
    /// The uppercase HTTP method.
    Method,
    /// The request URL, normalized as the provider does.
    Uri(UriForm),
    /// The timestamp, exactly as it appears in the request.
    Timestamp,
    /// A header's value.
    Header(HeaderName),
    /// The string or number at an RFC 6901 pointer into the JSON body.
    Pointer(String),
    /// A literal string.
    Literal(String),
}

impl SignedPart {
    /// Returns `true` if this part authenticates the body.
    pub fn covers_body(&self) -> bool {
        matches!(self, SignedPart::Body | SignedPart::Payload | SignedPart::Form)
    }
}

/// Normalization that a provider applies to the URL before signing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UriForm {
    /// No normalization.
    AsRequested,
    /// Certain percent-escapes are decoded (HubSpot).
    HubSpot,
    /// Any of: unchanged, without the port, or with an explicit default port, each also with its query encoded
    /// again (Twilio).
    AnyPort,
}

/// Location and tolerance of a signature's timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimestampRule {
    /// Location in the request.
    pub location: TimestampLocation,
    /// Unit of the value.
    pub unit: TimestampUnit,
    /// Maximum difference from the current time, in either direction.
    pub window: Duration,
}

/// Unit of a Unix timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TimestampUnit {
    /// Whole seconds.
    Seconds,
    /// Milliseconds.
    Milliseconds,
}

/// Location of a signature's timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TimestampLocation {
    /// A separate header.
    Header(HeaderName),
    /// A named field of the signature header ([`SignatureFormat::Fields`]).
    Field(String),
    /// An RFC 6901 pointer into the JSON body.
    Pointer(String),
}
