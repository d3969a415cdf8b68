//! Verifies a JSON Web Token in `Authorization`.
//!
//! `jsonwebtoken` parses the token and checks its issuer and audience. Its own backends would each add a second library
//! for cryptography, so this module gives it ring's. It would also read the system's clock, so times are checked here.
//!
//! A token says nothing about the body. Like a shared token, it relies on TLS.

use std::sync::Once;
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::JwtScheme;
use forebay_platform::secrets::Secret;
use http::HeaderMap;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation};
use ring::signature::{ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

use super::{SignedRequest, credentials, verify_token};
use crate::response::Rejection;

/// Tolerated difference between the issuer's clock and the host's.
const LEEWAY: Duration = Duration::from_secs(60);

/// Returns the ID of the key that the request's token claims to be signed with.
pub(crate) fn key_id(headers: &HeaderMap) -> Result<String, Rejection> {
    let header = jsonwebtoken::decode_header(credentials(headers, "bearer ")?);
    header.ok().and_then(|header| header.kid).ok_or(Rejection::SignatureMalformed)
}

/// Checks that the request's token is current, and that the issuer has given it to one of `senders` for this audience.
pub(super) fn verify(
    scheme: &JwtScheme,
    request: SignedRequest<'_>,
    senders: &[Secret],
    now: Timestamp,
) -> Result<(), Rejection> {
    let token = credentials(request.headers, "bearer ")?;
    let key = request.issuer_key.ok_or(Rejection::SignatureMismatch)?;
    // The key decides on the algorithm, so that a token cannot choose a weaker one.
    let mut validation = Validation::new(algorithm_of(key));
    validation.set_required_spec_claims(&["iss", "aud"]);
    validation.set_issuer(&scheme.issuers);
    validation.set_audience(&[scheme.audience.as_deref().unwrap_or(request.uri)]);
    validation.validate_exp = false;
    install_provider();
    let claims = match jsonwebtoken::decode::<Value>(token, key, &validation) {
        Ok(token) => token.claims,
        Err(error) if matches!(error.kind(), ErrorKind::InvalidAudience) => return Err(Rejection::AudienceMismatch),
        Err(_) => return Err(Rejection::SignatureMismatch),
    };
    check_times(&claims, now)?;
    // At some issuers, a user can enter any address (OpenID Connect Core, 5.1).
    let is_vouched_for = scheme.sender_claim != "email" || claims["email_verified"] == true;
    match claims[scheme.sender_claim.as_str()].as_str() {
        Some(sender) if is_vouched_for && verify_token(sender.as_bytes(), senders).is_ok() => Ok(()),
        _ => Err(Rejection::SenderMismatch),
    }
}

fn check_times(claims: &Value, now: Timestamp) -> Result<(), Rejection> {
    let seconds = |value: &Value| value.as_f64().ok_or(Rejection::SignatureMalformed);
    let starts = claims.get("nbf").map_or(Ok(0.0), seconds)? - LEEWAY.as_secs_f64();
    let ends = seconds(&claims["exp"])? + LEEWAY.as_secs_f64();
    if (starts..ends).contains(&(now.as_millis() as f64 / 1_000.0)) { Ok(()) } else { Err(Rejection::SignatureStale) }
}

fn algorithm_of(key: &DecodingKey) -> Algorithm {
    if key.family() == AlgorithmFamily::Rsa { Algorithm::RS256 } else { Algorithm::ES256 }
}

fn install_provider() {
    static PROVIDER: CryptoProvider = CryptoProvider {
        signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
        verifier_factory: |_, key| Ok(Box::new(RingVerifier(key.clone()))),
        key_utils: KeyUtils::new_unimplemented(),
    };
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| PROVIDER.install_default().expect("nothing else installs a provider"));
}

/// Verifies RS256 and ES256. A key of any other kind verifies nothing.
struct RingVerifier(DecodingKey);

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let result = match (self.0.family(), self.0.kind()) {
            (AlgorithmFamily::Rsa, DecodingKeyKind::RsaModulusExponent { n, e }) => {
                RsaPublicKeyComponents { n, e }.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature)
            }
            (AlgorithmFamily::Ec, DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(message, signature)
            }
            _ => Err(ring::error::Unspecified),
        };
        result.map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        algorithm_of(&self.0)
    }
}
