//! Signs the JWTs (RFC 7515) with which an OAuth2 client that has a `private_key` authenticates its token requests.
//! rustls parses the keys, and `ring` signs with them.

use std::collections::BTreeMap;

use data_encoding::BASE64URL_NOPAD;
use forebay_api::OAuth2Spec;
use rustls::SignatureScheme;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::Signer;
use serde::Deserialize;
use serde_json::{Value, json};

/// The algorithms by their names in a JWT. Unless `jwt_header.alg` names one, a key uses the first that it supports.
const ALGORITHMS: [(&str, SignatureScheme); 9] = [
    ("RS256", SignatureScheme::RSA_PKCS1_SHA256),
    ("RS384", SignatureScheme::RSA_PKCS1_SHA384),
    ("RS512", SignatureScheme::RSA_PKCS1_SHA512),
    ("PS256", SignatureScheme::RSA_PSS_SHA256),
    ("PS384", SignatureScheme::RSA_PSS_SHA384),
    ("PS512", SignatureScheme::RSA_PSS_SHA512),
    ("ES256", SignatureScheme::ECDSA_NISTP256_SHA256),
    ("ES384", SignatureScheme::ECDSA_NISTP384_SHA384),
    ("EdDSA", SignatureScheme::ED25519),
];

/// Reason why a client's `private_key` cannot sign. No message quotes the key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum KeyError {
    #[error("`private_key` is not a JSON key file with a `private_key` field")]
    InvalidKeyFile,
    #[error("`private_key` is encrypted: decrypt it with `openssl pkey -in FILE`")]
    Encrypted,
    #[error("`private_key` must be an unencrypted private key in PEM format, or a JSON key file")]
    NotPem,
    #[error("`private_key` must be an RSA key of 2048 to 4096 bits, or a P-256, P-384 or Ed25519 key")]
    UnsupportedType,
    #[error("with this `private_key`, `jwt_header.alg` must be one of {supported}")]
    UnsupportedAlgorithm { supported: String },
    #[error("failed to sign a JWT")]
    SigningFailed,
}

/// The JSON key file of a service account.
#[derive(Default, Deserialize)]
pub(super) struct KeyFile {
    private_key: String,
    private_key_id: Option<String>,
    pub(super) client_email: Option<String>,
    pub(super) token_uri: Option<String>,
}

/// A key, and the algorithm that it signs with.
pub(super) struct PrivateKey {
    algorithm: &'static str,
    signer: Box<dyn Signer>,
    /// What came with the key, which is nothing if it was given as PEM.
    pub(super) file: KeyFile,
}

impl PrivateKey {
    /// Parses the credential's key, if it has one.
    pub(super) fn of(spec: &OAuth2Spec) -> Result<Option<Self>, KeyError> {
        let Some(text) = &spec.private_key else { return Ok(None) };
        let text = text.trim_start_matches('\u{feff}').trim();
        let file = if text.starts_with('{') {
            serde_json::from_str(text).map_err(|_| KeyError::InvalidKeyFile)?
        } else {
            // A key that was copied out of JSON or an environment variable has its line breaks escaped.
            KeyFile { private_key: text.replace("\\n", "\n"), ..KeyFile::default() }
        };
        if file.private_key.contains("ENCRYPTED-----") || file.private_key.contains("ENCRYPTED PRIVATE KEY") {
            return Err(KeyError::Encrypted);
        }
        let der = PrivateKeyDer::from_pem_slice(file.private_key.as_bytes()).map_err(|_| KeyError::NotPem)?;
        let key = any_supported_type(&der).map_err(|_| KeyError::UnsupportedType)?;
        let supported = ALGORITHMS.iter().filter_map(|(name, scheme)| Some((*name, key.choose_scheme(&[*scheme])?)));
        let wanted = spec.jwt_header.get("alg");
        match supported.clone().find(|(name, _)| wanted.is_none_or(|wanted| wanted == name)) {
            Some((algorithm, signer)) => Ok(Some(Self { algorithm, signer, file })),
            None => {
                let names = Vec::from_iter(supported.map(|(name, _)| name)).join(", ");
                Err(KeyError::UnsupportedAlgorithm { supported: names })
            }
        }
    }

    /// Returns a JWT. Header fields and claims that are empty or null are left out, which lets an operator remove a
    /// default.
    pub(super) fn sign(&self, fields: &BTreeMap<String, String>, claims: Value) -> Result<String, KeyError> {
        let mut header = json!({"alg": self.algorithm, "typ": "JWT", "kid": self.file.private_key_id});
        for (name, value) in fields {
            header[name] = value.as_str().into();
        }
        let message = format!("{}.{}", encode(header), encode(claims));
        let signature = self.signer.sign(message.as_bytes()).map_err(|_| KeyError::SigningFailed)?;
        let signature = match self.algorithm {
            "ES256" => fixed_width(&signature, 32).ok_or(KeyError::SigningFailed)?,
            "ES384" => fixed_width(&signature, 48).ok_or(KeyError::SigningFailed)?,
            _ => signature,
        };
        Ok(format!("{message}.{}", BASE64URL_NOPAD.encode(&signature)))
    }
}

fn encode(mut object: Value) -> String {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && value.as_str() != Some(""));
    }
    BASE64URL_NOPAD.encode(object.to_string().as_bytes())
}

/// Converts an ECDSA signature from a DER sequence of two integers to their concatenation (RFC 7518, section 3.4).
fn fixed_width(der: &[u8], width: usize) -> Option<Vec<u8>> {
    // For these curves, every length fits into one byte.
    let mut rest = der.get(2..)?;
    let mut signature = Vec::with_capacity(2 * width);
    while let [_tag, length, tail @ ..] = rest {
        let (integer, after) = tail.split_at_checked(usize::from(*length))?;
        // DER drops leading zeros, and adds one if the top bit is set. A JWT needs exactly `width` bytes.
        let digits = &integer[integer.len().saturating_sub(width)..];
        signature.resize(signature.len() + width - digits.len(), 0);
        signature.extend(digits);
        rest = after;
    }
    Some(signature)
}

/// Returns the `exp` claim if `token` is a JWT. The signature is not checked, because the issuer has just sent it.
pub(super) fn expiry(token: &str) -> Option<f64> {
    if token.len() > super::TOKEN_BYTES_MAX {
        return None;
    }
    let payload = BASE64URL_NOPAD.decode(token.split('.').nth(1)?.trim_end_matches('=').as_bytes()).ok()?;
    serde_json::from_slice::<Value>(&payload).ok()?["exp"].as_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ecdsa_integers_are_padded_and_lose_their_sign_byte() {
        let der = [0x30, 10, 2, 5, 0, 0x80, 2, 3, 4, 2, 1, 9];
        assert_eq!(fixed_width(&der, 4).unwrap(), [0x80, 2, 3, 4, 0, 0, 0, 9]);
    }
}
