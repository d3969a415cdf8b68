//! Key pairs for routes with asymmetric signatures.
//!
//! `forebay dev` acts as the provider: it keeps the private key and gives the host the public key as the route's
//! secret.

use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use data_encoding::BASE64;
use forebay_core::model::verification::Algorithm;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};

/// Directory for private keys, a sibling of the secrets directory.
const KEYS_DIR: &str = "signing-keys";

/// Generates a key pair, saves the private key, and returns the base64-encoded public key.
pub(super) fn generate(algorithm: Algorithm, secrets: &Path, name: &str) -> io::Result<String> {
    let rng = SystemRandom::new();
    let rng_error = |_| io::Error::other("failed to generate key pair: system RNG unavailable");
    let (private, public) = if matches!(algorithm, Algorithm::Ed25519) {
        let private = Ed25519KeyPair::generate_pkcs8(&rng).map_err(rng_error)?;
        let pair = Ed25519KeyPair::from_pkcs8(private.as_ref()).map_err(io::Error::other)?;
        (private, BASE64.encode(pair.public_key().as_ref()))
    } else {
        let curve = &ECDSA_P256_SHA256_ASN1_SIGNING;
        let private = EcdsaKeyPair::generate_pkcs8(curve, &rng).map_err(rng_error)?;
        let pair = EcdsaKeyPair::from_pkcs8(curve, private.as_ref(), &rng).map_err(io::Error::other)?;
        (private, BASE64.encode(pair.public_key().as_ref()))
    };
    DirBuilder::new().recursive(true).mode(0o700).create(secrets.with_file_name(KEYS_DIR))?;
    let path = key_path(secrets, name);
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?.write_all(private.as_ref())?;
    Ok(public)
}

/// Signs `message` with the private key for the secret `name`.
pub(super) fn sign(algorithm: Algorithm, secrets: &Path, name: &str, message: &[u8]) -> anyhow::Result<Vec<u8>> {
    let private = std::fs::read(key_path(secrets, name))
        .with_context(|| format!("no private key for public key `{name}`: omit --secrets to generate a key pair"))?;
    let invalid_key = |error: ring::error::KeyRejected| anyhow!("invalid signing key `{name}`: {error}");
    match algorithm {
        Algorithm::Ed25519 => {
            let pair = Ed25519KeyPair::from_pkcs8(&private).map_err(invalid_key)?;
            Ok(pair.sign(message).as_ref().to_vec())
        }
        Algorithm::EcdsaP256 => {
            let rng = SystemRandom::new();
            let pair =
                EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &private, &rng).map_err(invalid_key)?;
            let signature = pair.sign(&rng, message).map_err(|_| anyhow!("system RNG unavailable"))?;
            Ok(signature.as_ref().to_vec())
        }
        Algorithm::Hmac { .. } => bail!("HMAC does not use a key pair"),
    }
}

fn key_path(secrets: &Path, name: &str) -> PathBuf {
    secrets.with_file_name(KEYS_DIR).join(name)
}
