//! Signatures with RSA, ECDSA and Ed25519, from RustCrypto. `crypto/keys.js` builds Web Crypto and `node:crypto` on this.
//!
//! They are computed in the guest, so they are under its fuel and deadline, and no upgrade of the host changes one.
//! Signing draws no random numbers: a replay must repeat a request, and a nonce must never serve two messages.
//!
//! A function returns `None` if its input is invalid.

use chacha20::ChaCha20Rng;
use chacha20::rand_core::SeedableRng;
use p256::ecdsa::signature::Signer;
use p256::ecdsa::signature::hazmat::{PrehashSigner, PrehashVerifier};
use p256::elliptic_curve::Generate;
use p256::elliptic_curve::sec1::ToSec1Point;
use rsa::pkcs1::{self, DecodeRsaPrivateKey, DecodeRsaPublicKey, EncodeRsaPrivateKey, EncodeRsaPublicKey};
use rsa::pkcs8::der::{AnyRef, Decode, Encode};
use rsa::pkcs8::{DecodePrivateKey, DecodePublicKey, EncodePrivateKey, EncodePublicKey};
use rsa::traits::PublicKeyParts;
use rsa::{BoxedUint, Pkcs1v15Sign, Pss};
use sha2::{Digest, Sha256};

use crate::bindings::forebay::connector::codecs::Algorithm;

/// A public or private key. Numbers are in big-endian.
pub(crate) struct Key {
    pub(crate) kind: Kind,
    /// `n` and `e` of RSA, or else the encoded point.
    pub(crate) public: Vec<Vec<u8>>,
    /// `d`, `p`, `q`, `dp`, `dq` and `qi` of RSA, or else `d`. Empty in a public key.
    pub(crate) private: Vec<Vec<u8>>,
}

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
}

/// An ASN.1 structure that holds a key.
#[derive(Clone, Copy)]
pub(crate) enum Format {
    Spki,
    Pkcs8,
    Pkcs1,
    Sec1,
    /// X.509. Only its key is read, and nothing is verified.
    Certificate,
}

pub(crate) struct Decoded {
    pub(crate) key: Key,
    pub(crate) format: Format,
}

/// The parameters of a signature. Its input is the message for Ed25519, and otherwise the message's digest.
#[derive(Clone, Copy)]
pub(crate) struct Scheme {
    /// The function that has computed the digest.
    pub(crate) hash: Option<Algorithm>,
    /// Whether RSA pads with PSS, instead of PKCS #1 v1.5.
    pub(crate) is_pss: bool,
    /// The length of PSS's salt. Without it, signing takes the longest and verifying accepts any.
    pub(crate) salt_bytes: Option<u32>,
    /// Whether an ECDSA signature is in DER, instead of `r` followed by `s`.
    pub(crate) is_der: bool,
}

/// Calls a function of the module that implements a [`Kind`].
macro_rules! dispatch {
    ($kind:expr, $function:ident $arguments:tt) => {
        match $kind {
            Kind::Rsa => rsa_keys::$function $arguments,
            Kind::P256 => p256_keys::$function $arguments,
            Kind::P384 => p384_keys::$function $arguments,
            Kind::P521 => p521_keys::$function $arguments,
            Kind::Ed25519 => ed25519_keys::$function $arguments,
        }
    };
}

/// Derives a private key from 32 random bytes.
pub(crate) fn generate(kind: Kind, seed: &[u8]) -> Option<Key> {
    dispatch!(kind, generate(&mut ChaCha20Rng::from_seed(seed.try_into().ok()?)))
}

/// Recognizes and validates a key of any kind, in any format.
pub(crate) fn decode(der: &[u8]) -> Option<Decoded> {
    let kinds = [Kind::Rsa, Kind::P256, Kind::P384, Kind::P521, Kind::Ed25519];
    let decode = |der: &[u8], format| kinds.into_iter().find_map(|kind| dispatch!(kind, decode(der, format)));
    let decode_certificate = || {
        let [signed, _algorithm, _signature] = Vec::<AnyRef>::from_der(der).ok()?.try_into().ok()?;
        let fields: Vec<AnyRef> = signed.decode_as().ok()?;
        fields.iter().find_map(|field| decode(&field.to_der().ok()?, Format::Spki))
    };
    [Format::Spki, Format::Pkcs8, Format::Pkcs1, Format::Sec1]
        .into_iter()
        .find_map(|format| Some(Decoded { key: decode(der, format)?, format }))
        .or_else(|| Some(Decoded { key: decode_certificate()?, format: Format::Certificate }))
}

pub(crate) fn encode(key: &Key, format: Format) -> Option<Vec<u8>> {
    dispatch!(key.kind, encode(key, format))
}

pub(crate) fn sign(key: &Key, scheme: Scheme, input: &[u8]) -> Option<Vec<u8>> {
    dispatch!(key.kind, sign(key, scheme, input))
}

pub(crate) fn verify(key: &Key, scheme: Scheme, input: &[u8], signature: &[u8]) -> bool {
    dispatch!(key.kind, verify(key, scheme, input, signature)).is_some()
}

mod rsa_keys {
    use super::*;

    /// Evaluates `$body` with `$padding`, whose type depends on the scheme.
    macro_rules! with_padding {
        ($scheme:ident, |$padding:ident| $body:expr) => {
            with_padding!($scheme, $padding, $body, Sha1: sha1::Sha1, Sha224: sha2::Sha224, Sha256: Sha256,
                Sha384: sha2::Sha384, Sha512: sha2::Sha512)
        };
        ($scheme:ident, $padding:ident, $body:expr, $($name:ident: $hash:ty),+) => {
            match $scheme.hash? {
                $(Algorithm::$name if $scheme.is_pss => {
                    let $padding = Pss::<$hash> { salt_len: $scheme.salt_bytes.map(|bytes| bytes as usize), ..Pss::new() };
                    $body
                })+
                $(Algorithm::$name => {
                    let $padding = Pkcs1v15Sign::new::<$hash>();
                    $body
                })+
                Algorithm::Md5 => None,
            }
        };
    }

    /// Gives a number the precision of `like`, so that the time does not depend on its own length.
    fn number(bytes: &[u8], like: &[u8]) -> Option<BoxedUint> {
        BoxedUint::from_be_slice(bytes, u32::try_from(like.len() * 8).ok()?).ok()
    }

    fn public(key: &Key) -> Option<rsa::PublicKey> {
        let [n, e] = &key.public[..] else { return None };
        rsa::PublicKey::new(number(n, n)?, number(e, e)?).ok()
    }

    fn private(key: &Key) -> Option<rsa::PrivateKey> {
        let ([n, e], [d, p, q, ..]) = (&key.public[..], &key.private[..]) else { return None };
        let primes = vec![number(p, n)?, number(q, n)?];
        rsa::PrivateKey::from_components(number(n, n)?, number(e, e)?, number(d, n)?, primes).ok()
    }

    fn from_public(key: &rsa::PublicKey) -> Key {
        Key { kind: Kind::Rsa, public: vec![key.n_bytes().into(), key.e_bytes().into()], private: Vec::new() }
    }

    fn from_private(key: &rsa::PrivateKey) -> Option<Key> {
        let der = key.to_pkcs1_der().ok()?;
        let fields = pkcs1::RsaPrivateKey::<pkcs1::UintRef>::from_der(der.as_bytes()).ok()?;
        let private = [
            fields.private_exponent,
            fields.prime1,
            fields.prime2,
            fields.exponent1,
            fields.exponent2,
            fields.coefficient,
        ];
        Some(Key {
            private: private.map(|number| number.as_bytes().to_vec()).into(),
            ..from_public(key.as_public_key())
        })
    }

    /// Not supported. It would take seconds, and every call of every pack would have to reset the tables of primes.
    pub(super) fn generate(_: &mut ChaCha20Rng) -> Option<Key> {
        None
    }

    pub(super) fn decode(der: &[u8], format: Format) -> Option<Key> {
        match format {
            Format::Spki => Some(from_public(&rsa::PublicKey::from_public_key_der(der).ok()?)),
            Format::Pkcs8 => from_private(&rsa::PrivateKey::from_pkcs8_der(der).ok()?),
            Format::Pkcs1 => match rsa::PublicKey::from_pkcs1_der(der) {
                Ok(key) => Some(from_public(&key)),
                Err(_) => from_private(&rsa::PrivateKey::from_pkcs1_der(der).ok()?),
            },
            Format::Sec1 | Format::Certificate => None,
        }
    }

    pub(super) fn encode(key: &Key, format: Format) -> Option<Vec<u8>> {
        match format {
            Format::Spki => Some(public(key)?.to_public_key_der().ok()?.into_vec()),
            Format::Pkcs8 => Some(private(key)?.to_pkcs8_der().ok()?.as_bytes().into()),
            Format::Pkcs1 if key.private.is_empty() => Some(public(key)?.to_pkcs1_der().ok()?.into_vec()),
            Format::Pkcs1 => Some(private(key)?.to_pkcs1_der().ok()?.as_bytes().into()),
            Format::Sec1 | Format::Certificate => None,
        }
    }

    pub(super) fn sign(key: &Key, scheme: Scheme, digest: &[u8]) -> Option<Vec<u8>> {
        let private = private(key)?;
        // RFC 8017, section 9.1.1.
        let longest_salt = (private.n().bit_width() - 1).div_ceil(8).checked_sub(u32::try_from(digest.len()).ok()? + 2);
        let scheme = Scheme { salt_bytes: scheme.salt_bytes.or(longest_salt), ..scheme };
        // For the salt and the blinding.
        let seed = Sha256::new().chain_update(&key.private[0]).chain_update(digest).finalize();
        let mut random = ChaCha20Rng::from_seed(seed.into());
        with_padding!(scheme, |padding| private.sign_with_rng(&mut random, padding, digest).ok())
    }

    pub(super) fn verify(key: &Key, scheme: Scheme, digest: &[u8], signature: &[u8]) -> Option<()> {
        let public = public(key)?;
        with_padding!(scheme, |padding| public.verify(padding, digest, signature).ok())
    }
}

/// Defines the module of a curve. Generic functions would need more bounds than they have lines.
macro_rules! ecdsa_keys {
    ($module:ident, $curve:ident, $kind:ident) => {
        mod $module {
            use $curve::ecdsa::{Signature, SigningKey, VerifyingKey};
            use $curve::{PublicKey, SecretKey};

            use super::*;

            fn public(key: &Key) -> Option<PublicKey> {
                PublicKey::from_sec1_bytes(key.public.first()?).ok()
            }

            fn private(key: &Key) -> Option<SecretKey> {
                let private = SecretKey::from_slice(key.private.first()?).ok()?;
                (private.public_key() == public(key)?).then_some(private)
            }

            fn from_public(key: &PublicKey) -> Key {
                Key { kind: Kind::$kind, public: vec![key.to_sec1_point(false).as_bytes().into()], private: Vec::new() }
            }

            fn from_private(key: &SecretKey) -> Key {
                Key { private: vec![key.to_bytes().to_vec()], ..from_public(&key.public_key()) }
            }

            pub(super) fn generate(random: &mut ChaCha20Rng) -> Option<Key> {
                Some(from_private(&SecretKey::generate_from_rng(random)))
            }

            pub(super) fn decode(der: &[u8], format: Format) -> Option<Key> {
                match format {
                    Format::Spki => Some(from_public(&PublicKey::from_public_key_der(der).ok()?)),
                    Format::Pkcs8 => Some(from_private(&SecretKey::from_pkcs8_der(der).ok()?)),
                    Format::Sec1 => Some(from_private(&SecretKey::from_sec1_der(der).ok()?)),
                    Format::Pkcs1 | Format::Certificate => None,
                }
            }

            pub(super) fn encode(key: &Key, format: Format) -> Option<Vec<u8>> {
                match format {
                    Format::Spki => Some(public(key)?.to_public_key_der().ok()?.into_vec()),
                    Format::Pkcs8 => Some(private(key)?.to_pkcs8_der().ok()?.as_bytes().into()),
                    Format::Sec1 => Some(private(key)?.to_sec1_der().ok()?.to_vec()),
                    Format::Pkcs1 | Format::Certificate => None,
                }
            }

            /// The nonce is that of RFC 6979.
            pub(super) fn sign(key: &Key, scheme: Scheme, digest: &[u8]) -> Option<Vec<u8>> {
                let signature: Signature =
                    SigningKey::from_slice(key.private.first()?).ok()?.sign_prehash(digest).ok()?;
                Some(if scheme.is_der { signature.to_der().as_bytes().into() } else { signature.to_vec() })
            }

            pub(super) fn verify(key: &Key, scheme: Scheme, digest: &[u8], signature: &[u8]) -> Option<()> {
                let signature =
                    if scheme.is_der { Signature::from_der(signature) } else { Signature::from_slice(signature) };
                VerifyingKey::from(public(key)?).verify_prehash(digest, &signature.ok()?).ok()
            }
        }
    };
}

ecdsa_keys!(p256_keys, p256, P256);
ecdsa_keys!(p384_keys, p384, P384);
ecdsa_keys!(p521_keys, p521, P521);

mod ed25519_keys {
    use ed25519_dalek::pkcs8::KeypairBytes;
    use ed25519_dalek::{Signature, SigningKey, VerifyingKey};

    use super::*;

    fn public(key: &Key) -> Option<VerifyingKey> {
        key.public.first()?.as_slice().try_into().ok()
    }

    fn private(key: &Key) -> Option<SigningKey> {
        let private = SigningKey::try_from(key.private.first()?.as_slice()).ok()?;
        (private.verifying_key() == public(key)?).then_some(private)
    }

    fn from_public(key: &VerifyingKey) -> Key {
        Key { kind: Kind::Ed25519, public: vec![key.to_bytes().into()], private: Vec::new() }
    }

    fn from_private(key: &SigningKey) -> Key {
        Key { private: vec![key.to_bytes().into()], ..from_public(&key.verifying_key()) }
    }

    pub(super) fn generate(random: &mut ChaCha20Rng) -> Option<Key> {
        Some(from_private(&SigningKey::from_bytes(&Generate::generate_from_rng(random))))
    }

    pub(super) fn decode(der: &[u8], format: Format) -> Option<Key> {
        match format {
            Format::Spki => Some(from_public(&VerifyingKey::from_public_key_der(der).ok()?)),
            Format::Pkcs8 => Some(from_private(&SigningKey::from_pkcs8_der(der).ok()?)),
            Format::Pkcs1 | Format::Sec1 | Format::Certificate => None,
        }
    }

    pub(super) fn encode(key: &Key, format: Format) -> Option<Vec<u8>> {
        match format {
            Format::Spki => Some(public(key)?.to_public_key_der().ok()?.into_vec()),
            Format::Pkcs8 => {
                // OpenSSL reads and writes only the first version of PKCS #8, which has no public key.
                let pair = KeypairBytes { secret_key: private(key)?.to_bytes(), public_key: None };
                Some(pair.to_pkcs8_der().ok()?.as_bytes().into())
            }
            Format::Pkcs1 | Format::Sec1 | Format::Certificate => None,
        }
    }

    pub(super) fn sign(key: &Key, _: Scheme, message: &[u8]) -> Option<Vec<u8>> {
        Some(private(key)?.sign(message).to_vec())
    }

    pub(super) fn verify(key: &Key, _: Scheme, message: &[u8], signature: &[u8]) -> Option<()> {
        public(key)?.verify_strict(message, &Signature::from_slice(signature).ok()?).ok()
    }
}
