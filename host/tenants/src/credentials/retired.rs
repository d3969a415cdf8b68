//! Keeps masking the secrets that a change has removed from a credential.
//!
//! A replaced key often stays valid until someone revokes it, and an API can show it, for example in a log of requests.
//! Such a *retired* secret is stored with the credential and never sent. A connection also masks those of its app.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_store::ResourceKey;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::render::spellings;
use super::{ActiveCredential, Credentials, Document};
use crate::Access;

/// Time for which a retired secret is masked.
const MASKED_FOR: Duration = Duration::from_secs(24 * 3_600);
/// Maximum number of a credential's retired secrets. Every response is searched for each of them.
const RETIRED_MAX: usize = 96;
/// Maximum size of all of them.
const RETIRED_BYTES_MAX: usize = 64 * 1_024;

/// A secret that a credential no longer has.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RetiredSecret {
    value: String,
    /// Unix time in milliseconds.
    retired_at: i64,
}

impl RetiredSecret {
    fn is_masked(&self, now: Timestamp) -> bool {
        now < Timestamp::from_millis(self.retired_at) + MASKED_FOR
    }
}

impl Credentials {
    /// Makes `new` remember the secrets of `old` that it lacks, newest first.
    pub(super) fn retire(&self, key: &ResourceKey, old: &Document, new: &mut Document) {
        new.retired.clear();
        let now = self.env.now();
        let current = self.secrets_of(key, new);
        let keys = serde_json::json!(new.spec).to_string();
        // A tenant can choose any text as a secret, and would edit responses if that stayed masked.
        let removed = if old.has_tenant_secrets { Vec::new() } else { self.secrets_of(key, old) };
        let removed = removed.into_iter().map(|value| RetiredSecret { value, retired_at: now.as_millis() });
        let mut bytes = 0;
        for secret in removed.chain(old.retired.iter().filter(|secret| secret.is_masked(now)).cloned()) {
            let value = &secret.value;
            let is_known = current.contains(value)
                || keys.contains(value)
                || new.retired.iter().any(|other| other.value == *value);
            let fits = new.retired.len() < RETIRED_MAX && bytes + value.len() <= RETIRED_BYTES_MAX;
            // A short one is more likely a placeholder than a key, and would match ordinary data.
            if !is_known && fits && value.len() >= Access::MASKED_BYTES_MIN {
                bytes += value.len();
                new.retired.push(secret);
            }
        }
    }

    /// Returns the retired secrets that the responses to a request with `credential` are searched for now.
    pub(crate) fn retired_secrets(&self, credential: &ActiveCredential) -> Vec<String> {
        let document = &credential.document;
        let of_app = document.resolved.iter().flat_map(|resolved| &resolved.app_retired);
        let masked = of_app.chain(&document.retired).filter(|secret| secret.is_masked(self.env.now()));
        masked.map(|secret| secret.value.clone()).collect()
    }

    /// Returns the strings that are masked for a document, apart from its retired secrets.
    fn secrets_of(&self, key: &ResourceKey, document: &Document) -> Vec<String> {
        // A form is only sent as a part of its connections.
        if let Some(form) = document.spec.form() {
            let in_template = form.credential.get("secrets").and_then(Value::as_object).into_iter().flatten();
            let client_secret = form.credential.get("client_secret");
            let values = in_template.map(|(_, value)| value).chain(client_secret).filter_map(Value::as_str);
            return values.flat_map(spellings).chain(form.webhook_secrets.iter().cloned()).collect();
        }
        let mut document = Document { resolved: None, ..document.clone() };
        let active = self.resolve(key, &mut document).and_then(|()| ActiveCredential::new(key, document));
        let Ok(active) = active else { return Vec::new() };
        let of_signer = active.aws.iter().flat_map(|aws| &aws.secrets);
        active.rendered.secrets.iter().chain(of_signer).cloned().collect()
    }
}
