//! Stands in for the issuers of JSON Web Tokens, with a key that only the host in the same process trusts.

use std::sync::LazyLock;

use data_encoding::BASE64URL_NOPAD;
use forebay_admission::STAND_IN_KEY_ID;
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::JwtScheme;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::json;

/// Time for which a token is valid.
const LIFETIME_SECONDS: i64 = 300;

static KEY: LazyLock<EcdsaKeyPair> = LazyLock::new(|| {
    let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
    let private = EcdsaKeyPair::generate_pkcs8(algorithm, &SystemRandom::new()).expect("the system has randomness");
    EcdsaKeyPair::from_pkcs8(algorithm, private.as_ref(), &SystemRandom::new()).expect("a generated key is valid")
});

/// Returns the public key, as an uncompressed point.
pub fn public_key() -> Vec<u8> {
    KEY.public_key().as_ref().to_vec()
}

/// Returns a token for a request from `sender` to `uri`.
pub(super) fn token(scheme: &JwtScheme, uri: &str, sender: &str, now: Timestamp) -> anyhow::Result<String> {
    let mut claims = json!({
        "iss": scheme.issuers.first(),
        "aud": scheme.audience.as_deref().unwrap_or(uri),
        "exp": now.as_millis() / 1_000 + LIFETIME_SECONDS,
        "email_verified": true,
    });
    claims[scheme.sender_claim.as_str()] = sender.into();
    let header = json!({"alg": "ES256", "kid": STAND_IN_KEY_ID});
    let message = [header, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
    let signature =
        KEY.sign(&SystemRandom::new(), message.as_bytes()).map_err(|_| anyhow::anyhow!("system RNG unavailable"))?;
    Ok(format!("{message}.{}", BASE64URL_NOPAD.encode(signature.as_ref())))
}
