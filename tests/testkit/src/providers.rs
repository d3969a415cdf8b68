//! Webhook signatures, implemented from each provider's documentation.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit, Mac};
use sha1::Sha1;
use sha2::Sha256;

/// A provider's signature scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    /// `X-Hub-Signature-256`, over the body.
    GitHub,
    /// `X-Shopify-Hmac-SHA256`, over the body.
    Shopify,
    /// `X-Slack-Signature`, over the timestamp and body.
    Slack,
    /// `webhook-signature`, over the ID, timestamp and body. The key is the base64-decoded secret after `whsec_`.
    StandardWebhooks,
    /// `Stripe-Signature`, over the timestamp and body. The key is the literal secret.
    Stripe,
}

impl Provider {
    /// Returns the signature headers for `body`.
    ///
    /// `id` is the webhook ID and `seconds` is a Unix timestamp. Schemes that do not sign them ignore them.
    pub fn signature(self, secret: &str, id: &str, seconds: i64, body: &[u8]) -> Vec<(&'static str, String)> {
        match self {
            Self::GitHub => {
                vec![("x-hub-signature-256", format!("sha256={}", HEXLOWER.encode(&mac(secret.as_bytes(), &[body]))))]
            }
            Self::Shopify => vec![("x-shopify-hmac-sha256", BASE64.encode(mac(secret.as_bytes(), &[body])))],
            Self::Slack => {
                let signature = HEXLOWER.encode(&mac(secret.as_bytes(), &[format!("v0:{seconds}:").as_bytes(), body]));
                vec![
                    ("x-slack-request-timestamp", seconds.to_string()),
                    ("x-slack-signature", format!("v0={signature}")),
                ]
            }
            Self::StandardWebhooks => {
                let key = BASE64.decode(secret.trim_start_matches("whsec_")).expect("test secrets are base64");
                let signature = BASE64.encode(mac(&key, &[format!("{id}.{seconds}.").as_bytes(), body]));
                vec![("webhook-timestamp", seconds.to_string()), ("webhook-signature", format!("v1,{signature}"))]
            }
            Self::Stripe => {
                let signature = HEXLOWER.encode(&mac(secret.as_bytes(), &[format!("{seconds}.").as_bytes(), body]));
                vec![("stripe-signature", format!("t={seconds},v1={signature}"))]
            }
        }
    }
}

/// Returns the `X-Twilio-Signature` of a form that is posted to `url`.
pub fn twilio_signature(secret: &str, url: &str, fields: &BTreeMap<&str, &str>) -> String {
    let mut mac = Hmac::<Sha1>::new_from_slice(secret.as_bytes()).expect("HMAC accepts keys of any length");
    mac.update(url.as_bytes());
    for (name, value) in fields {
        mac.update(format!("{name}{value}").as_bytes());
    }
    BASE64.encode(mac.finalize().into_bytes())
}

fn mac(key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
    for part in parts {
        mac.update(part);
    }
    mac.finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_match_published_vectors() {
        // From GitHub's "Validating webhook deliveries" documentation.
        let github = Provider::GitHub.signature("It's a Secret to Everybody", "", 0, b"Hello, World!");
        assert_eq!(github[0].1, "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17");
        // From the reference implementation's own tests: standard-webhooks, libraries/rust/src/lib.rs.
        let body = br#"{"email":"test@example.com","username":"test_user"}"#;
        let secret = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
        let standard =
            Provider::StandardWebhooks.signature(secret, "msg_27UH4WbU6Z5A5EzD8u03UvzRbpk", 1_649_367_553, body);
        assert_eq!(standard[1].1, "v1,tZ1I4/hDygAJgO5TYxiSd6Sd0kDW6hPenDe+bTa3Kkw=");
    }
}
