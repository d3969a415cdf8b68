//! Key parsing and signature checks for HMAC, ECDSA and Ed25519.

use std::borrow::Cow;

use data_encoding::{BASE64, HEXLOWER_PERMISSIVE};
use forebay_core::model::verification::{Algorithm, KeyFormat, SignatureEncoding, SignatureHash};
use forebay_platform::secrets::Secret;
use hmac::{Hmac, KeyInit, Mac};
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use sha1::Sha1;
use sha2::{Sha256, Sha512};
use subtle::ConstantTimeEq;

/// The prefix of Standard Webhooks secrets.
const STANDARD_WEBHOOKS_PREFIX: &[u8] = b"whsec_";

/// DER prefix of a P-256 SubjectPublicKeyInfo (RFC 5480): the algorithm and curve OIDs and the bit string header.
const P256_SPKI_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce,
    0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];
/// Length of an uncompressed P-256 point.
const P256_POINT_BYTES: usize = 65;
/// DER prefix of an Ed25519 SubjectPublicKeyInfo (RFC 8410).
const ED25519_SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
const ED25519_KEY_BYTES: usize = 32;
const ED25519_SIGNATURE_BYTES: usize = 64;
/// Valid lengths of a DER-encoded ECDSA signature, which holds two integers of 1 to 33 bytes.
const ECDSA_SIGNATURE_BYTES: std::ops::RangeInclusive<usize> = 8..=72;

/// A decoded, unverified signature from a request.
pub(super) struct Signature(Vec<u8>);

impl Signature {
    /// Decodes a signature. Returns `None` if its encoding or length is invalid.
    pub(super) fn decode(algorithm: Algorithm, encoding: SignatureEncoding, text: &str) -> Option<Self> {
        let encoding = match encoding {
            SignatureEncoding::Hex => HEXLOWER_PERMISSIVE,
            SignatureEncoding::Base64 => BASE64,
        };
        let lengths = match algorithm {
            Algorithm::Hmac { hash, .. } => output_bytes(hash)..=output_bytes(hash),
            Algorithm::EcdsaP256 => ECDSA_SIGNATURE_BYTES,
            Algorithm::Ed25519 => ED25519_SIGNATURE_BYTES..=ED25519_SIGNATURE_BYTES,
        };
        // Check the length first to avoid decoding oversized input.
        if text.len() < encoding.encode_len(*lengths.start()) || text.len() > encoding.encode_len(*lengths.end()) {
            return None;
        }
        encoding.decode(text.as_bytes()).ok().filter(|decoded| lengths.contains(&decoded.len())).map(Self)
    }
}

/// A verification key parsed from a stored secret.
pub(super) enum Key {
    /// An HMAC key.
    Shared(SignatureHash, Vec<u8>),
    /// The provider's public key.
    Public(UnparsedPublicKey<Vec<u8>>),
}

impl Key {
    /// Parses a secret. Returns `None` if it is not a valid key for `algorithm`.
    pub(super) fn from_secret(algorithm: Algorithm, secret: &Secret) -> Option<Self> {
        let raw = secret.expose();
        match algorithm {
            Algorithm::Hmac { hash, key: KeyFormat::Raw } => Some(Self::Shared(hash, raw.to_vec())),
            Algorithm::Hmac { hash, key: KeyFormat::StandardWebhooks } => {
                let encoded = raw.strip_prefix(STANDARD_WEBHOOKS_PREFIX).unwrap_or(raw);
                BASE64.decode(encoded).ok().filter(|key| !key.is_empty()).map(|key| Self::Shared(hash, key))
            }
            Algorithm::EcdsaP256 => {
                let point = decode_public_key(raw, &P256_SPKI_PREFIX, P256_POINT_BYTES)?;
                Some(Self::public(&signature::ECDSA_P256_SHA256_ASN1, point))
            }
            Algorithm::Ed25519 => {
                let key = decode_public_key(raw, &ED25519_SPKI_PREFIX, ED25519_KEY_BYTES)?;
                Some(Self::public(&signature::ED25519, key))
            }
        }
    }

    fn public(algorithm: &'static dyn VerificationAlgorithm, key: Vec<u8>) -> Self {
        Self::Public(UnparsedPublicKey::new(algorithm, key))
    }

    /// Returns whether any of `signatures` is valid for the concatenation of `parts`.
    pub(super) fn verifies(&self, parts: &[Cow<'_, [u8]>], signatures: &[Signature]) -> bool {
        match self {
            Self::Shared(hash, key) => {
                let expected = keyed_hash(*hash, key, parts);
                signatures.iter().any(|Signature(candidate)| bool::from(candidate.as_slice().ct_eq(&expected)))
            }
            Self::Public(key) => {
                let message = parts.concat();
                signatures.iter().any(|Signature(candidate)| key.verify(&message, candidate).is_ok())
            }
        }
    }
}

/// Describes the secret format for `algorithm`, for use in error messages.
pub(super) fn expected_format(algorithm: Algorithm) -> &'static str {
    match algorithm {
        Algorithm::Hmac { key: KeyFormat::Raw, .. } => "a string",
        Algorithm::Hmac { key: KeyFormat::StandardWebhooks, .. } => "base64 with an optional `whsec_` prefix",
        Algorithm::EcdsaP256 => "the provider's P-256 public key as a base64 SubjectPublicKeyInfo",
        Algorithm::Ed25519 => "the provider's public key, in hexadecimal or base64",
    }
}

/// Decodes a hex or base64 public key, either raw or wrapped in a SubjectPublicKeyInfo.
fn decode_public_key(text: &[u8], spki_prefix: &[u8], key_len: usize) -> Option<Vec<u8>> {
    for encoding in [HEXLOWER_PERMISSIVE, BASE64] {
        let Ok(decoded) = encoding.decode(text) else { continue };
        let key = decoded.strip_prefix(spki_prefix).unwrap_or(&decoded);
        if key.len() == key_len {
            return Some(key.to_vec());
        }
    }
    None
}

fn output_bytes(hash: SignatureHash) -> usize {
    match hash {
        SignatureHash::Sha1 => 20,
        SignatureHash::Sha256 => 32,
        SignatureHash::Sha512 => 64,
    }
}

/// Returns the HMAC of the concatenation of `parts`.
pub fn keyed_hash<P: AsRef<[u8]>>(hash: SignatureHash, key: &[u8], parts: &[P]) -> Vec<u8> {
    match hash {
        SignatureHash::Sha1 => compute_mac::<Hmac<Sha1>, P>(key, parts),
        SignatureHash::Sha256 => compute_mac::<Hmac<Sha256>, P>(key, parts),
        SignatureHash::Sha512 => compute_mac::<Hmac<Sha512>, P>(key, parts),
    }
}

fn compute_mac<M: Mac + KeyInit, P: AsRef<[u8]>>(key: &[u8], parts: &[P]) -> Vec<u8> {
    let mut mac = <M as KeyInit>::new_from_slice(key).expect("HMAC takes keys of any length");
    for part in parts {
        mac.update(part.as_ref());
    }
    mac.finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_supported_public_key_formats_only() {
        let point = [[4].as_slice(), &[7; 64]].concat();
        let spki = [P256_SPKI_PREFIX.as_slice(), &point].concat();
        for valid in [BASE64.encode(&spki), BASE64.encode(&point), HEXLOWER_PERMISSIVE.encode(&point)] {
            assert!(Key::from_secret(Algorithm::EcdsaP256, &Secret::new(valid.as_bytes())).is_some(), "{valid}");
            assert!(Key::from_secret(Algorithm::Ed25519, &Secret::new(valid.as_bytes())).is_none(), "{valid}");
        }
        let key = [9; ED25519_KEY_BYTES];
        let spki = [ED25519_SPKI_PREFIX.as_slice(), &key].concat();
        for valid in [HEXLOWER_PERMISSIVE.encode(&key), BASE64.encode(&key), BASE64.encode(&spki)] {
            assert!(Key::from_secret(Algorithm::Ed25519, &Secret::new(valid.as_bytes())).is_some(), "{valid}");
        }
        for invalid in ["", "secret", "-----BEGIN PUBLIC KEY-----", &"0".repeat(63), &"0".repeat(66)] {
            assert!(Key::from_secret(Algorithm::Ed25519, &Secret::new(invalid.as_bytes())).is_none(), "{invalid}");
            assert!(Key::from_secret(Algorithm::EcdsaP256, &Secret::new(invalid.as_bytes())).is_none(), "{invalid}");
        }
    }
}
