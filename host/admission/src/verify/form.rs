//! Form canonicalization for Twilio signatures. See <https://www.twilio.com/docs/usage/security#validating-requests>.
//!
//! Twilio does not sign the raw body. It signs the URL, followed by the form's sorted names and values. If the body is
//! not a form, it adds the body's hash to the URL's query instead, and signs only the URL.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER_PERMISSIVE;
use sha2::{Digest, Sha256};

use crate::form::pairs;
use crate::response::Rejection;

/// Maximum number of form fields. A parsed field uses far more memory than its encoded bytes.
const FIELDS_MAX: usize = 1_024;

/// Query parameter that carries the hash of a non-form body.
const BODY_HASH_PARAM: &str = "bodySHA256=";

/// Returns the body's contribution to the signed message, normally its canonicalized fields.
///
/// If the URL ends in a body hash, the hash is checked and the contribution is empty. It must be the last parameter:
/// otherwise the fields of a signed form could be replayed as a URL that authenticates a different body.
pub(super) fn signed_bytes(uri: &str, body: &[u8]) -> Result<Vec<u8>, Rejection> {
    let query = uri.split_once('?').map_or("", |(_, query)| query);
    let last = query.rsplit('&').next().unwrap_or_default();
    if let Some(hash) = last.strip_prefix(BODY_HASH_PARAM) {
        let hash = HEXLOWER_PERMISSIVE.decode(hash.as_bytes()).map_err(|_| Rejection::SignatureMalformed)?;
        return if hash == Sha256::digest(body).as_slice() {
            Ok(Vec::new())
        } else {
            Err(Rejection::SignatureMismatch)
        };
    }
    if body.iter().filter(|byte| **byte == b'&').count() >= FIELDS_MAX {
        return Err(Rejection::SignatureMalformed);
    }
    Ok(fields(body))
}

/// Concatenates the distinct name-value pairs of a form body in sorted order.
pub fn fields(body: &[u8]) -> Vec<u8> {
    let fields = BTreeSet::from_iter(pairs(body));
    let mut message = Vec::with_capacity(body.len());
    for (name, value) in fields {
        message.extend_from_slice(&name);
        message.extend_from_slice(&value);
    }
    message
}
