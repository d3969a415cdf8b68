//! Masks the secrets in the query of a request, before the query is stored with its event.
//!
//! Flows and operators can read a stored query, and some providers put their token or signature into it. This module
//! says which parameters a route or a run's callback URL knows to be secret, and [`retain`] masks their values.

use forebay_core::model::header::Header;
use forebay_core::model::query::{QueryTooLong, retain};
use forebay_core::model::signal::CallbackToken;
use forebay_core::model::verification::{SignedPart, Verification};
use forebay_platform::secrets::Secret;
use http::HeaderName;
use percent_encoding::percent_decode_str;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// Masks the parameters that are named after the route's means of verification, or that equal one of its `secrets`.
pub(super) fn of_webhook(
    query: &str,
    verification: &Verification,
    secrets: &[Secret],
) -> Result<Option<Header>, QueryTooLong> {
    if query.is_empty() {
        return Ok(None);
    }
    let names = match verification {
        Verification::Plain | Verification::Basic { .. } | Verification::Jwt { .. } => Vec::new(),
        Verification::SharedToken { header, .. } => vec![header.as_str()],
        Verification::QueryToken { parameter, .. } => vec![parameter.as_str()],
        Verification::Signature { scheme, .. } => {
            // In a scheme that signs form fields, this parameter has the hash by which any other body is verified.
            let body_hash = scheme.signed.contains(&SignedPart::Form).then_some("bodySHA256");
            scheme.location.header().map(HeaderName::as_str).into_iter().chain(body_hash).collect()
        }
    };
    let digests = Vec::from_iter(secrets.iter().map(|secret| Sha256::digest(secret.expose())));
    retain(query, &names, |text| {
        // Digests are compared in constant time, so that timing reveals neither a secret nor its length.
        let digest = Sha256::digest(Vec::from_iter(percent_decode_str(text)));
        digests.iter().any(|secret| bool::from(secret.ct_eq(&digest)))
    })
}

/// Masks the parameters that contain `token`, which is the secret part of the URL at which a run waits for a request. A
/// sender may repeat the whole URL in a parameter.
pub(super) fn of_callback(query: &str, token: &CallbackToken) -> Result<Option<Header>, QueryTooLong> {
    let token = token.to_string();
    retain(query, &[], |text| percent_decode_str(text).decode_utf8_lossy().contains(&token))
}
