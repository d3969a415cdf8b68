//! Request signing according to [Standard Webhooks](https://www.standardwebhooks.com).
//!
//! The signature is an HMAC-SHA-256 over ID, timestamp and body. One is sent per secret, so a receiver can use either
//! secret during a rotation.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_PAD_INDIFFERENT};
use forebay_platform::secrets::Secret;
use hmac::{Hmac, KeyInit, Mac};
use http::HeaderValue;
use sha2::Sha256;

/// Conventional prefix of a secret; not part of the key.
const SECRET_PREFIX: &[u8] = b"whsec_";

/// Error for a secret that is empty or not base64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a signing secret must be base64, with or without the prefix `whsec_`")]
pub(super) struct InvalidSecret;

/// Computes the `webhook-signature` of a body that is read in parts.
pub(super) struct Signer(Vec<Hmac<Sha256>>);

impl Signer {
    pub(super) fn new(secrets: &[Secret], id: &str, seconds: i64) -> Result<Self, InvalidSecret> {
        let start = |secret| Hmac::new_from_slice(&key(secret)?).map_err(|_| InvalidSecret);
        let mut signer = Self(secrets.iter().map(start).collect::<Result<_, _>>()?);
        signer.update(format!("{id}.{seconds}.").as_bytes());
        Ok(signer)
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.0.iter_mut().for_each(|mac| mac.update(bytes));
    }

    /// Returns one `v1,<signature>` per secret, separated by spaces.
    pub(super) fn finish(self) -> HeaderValue {
        let mut value = String::new();
        for mac in self.0 {
            value.push_str(if value.is_empty() { "v1," } else { " v1," });
            STANDARD.encode_string(mac.finalize().into_bytes(), &mut value);
        }
        HeaderValue::try_from(value).expect("base64 is printable ASCII")
    }
}

fn key(secret: &Secret) -> Result<Vec<u8>, InvalidSecret> {
    let text = secret.expose();
    let key =
        STANDARD_PAD_INDIFFERENT.decode(text.strip_prefix(SECRET_PREFIX).unwrap_or(text)).map_err(|_| InvalidSecret)?;
    if key.is_empty() { Err(InvalidSecret) } else { Ok(key) }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Test vector from the reference implementation (standard-webhooks, libraries/rust/src/lib.rs).
    const SECRET: &[u8] = b"whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
    const ID: &str = "msg_27UH4WbU6Z5A5EzD8u03UvzRbpk";
    const SECONDS: i64 = 1_649_367_553;
    const BODY: &[u8] = br#"{"email":"test@example.com","username":"test_user"}"#;
    const SIGNATURE: &str = "v1,tZ1I4/hDygAJgO5TYxiSd6Sd0kDW6hPenDe+bTa3Kkw=";

    fn sign(secrets: &[Secret], id: &str, seconds: i64, body: &[u8]) -> Result<HeaderValue, InvalidSecret> {
        let mut signer = Signer::new(secrets, id, seconds)?;
        signer.update(body);
        Ok(signer.finish())
    }

    #[test]
    fn matches_reference_vector() {
        let secret = Secret::new(SECRET);
        assert_eq!(sign(&[secret], ID, SECONDS, BODY).unwrap(), SIGNATURE);
    }

    #[test]
    fn signs_with_each_secret_and_ignores_prefix() {
        let secrets =
            [Secret::new(SECRET), Secret::new(&SECRET[SECRET_PREFIX.len()..]), Secret::new(*b"whsec_b3RoZXI=")];
        let value = sign(&secrets, ID, SECONDS, BODY).unwrap();
        let signatures: Vec<&str> = value.to_str().unwrap().split(' ').collect();
        assert_eq!(signatures[..2], [SIGNATURE, SIGNATURE]);
        assert!(signatures[2].starts_with("v1,") && signatures[2] != SIGNATURE);
        assert_eq!(signatures.len(), 3);
    }

    #[test]
    fn invalid_secrets_are_rejected() {
        for invalid in ["whsec_", "", "whsec_*", "not base64"] {
            assert_eq!(sign(&[Secret::new(invalid.as_bytes())], ID, SECONDS, BODY), Err(InvalidSecret), "{invalid:?}");
        }
    }
}
