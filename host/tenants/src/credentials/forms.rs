//! Tries the key that a customer has entered into a form at its provider.
//!
//! The entered [fields](super::fields) are the connection's grant. They are put into the form's `credential` whenever
//! the connection is loaded, which then works like any credential of that type. Before the fields are stored,
//! [`Credentials::try_fields`] sends the form's [check](super::check), which succeeds only with a valid key.
//!
//! Invariants:
//! - Fields replace a working grant only after the check and the connect flows have accepted them.
//! - No field can choose the domain that a secret is sent to.

use std::collections::BTreeMap;

use forebay_api::FormSpec;
use forebay_platform::env;
use serde_json::Value;
use tokio::time::timeout_at;

use super::app_spec::proof_url;
use super::check::{CHECK_TIMEOUT, CheckError, failed};
use super::fields::{check_fields, resolve, subdomains};
use super::oauth::{self, Caller, Grant};
use super::phases::PhaseKind;
use super::refresh::Session;
use super::revealed::{Refusal, Revealed};
use super::{CredentialId, Credentials, Document, NewGrant, spec};
use crate::{TenantError, random_token};

/// Why the fields of a form were not accepted. The message is for the customer, and the variant's name is the error
/// code.
#[derive(Debug, thiserror::Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum FormError {
    #[error("Check what you have entered: {0}.")]
    InvalidField(#[from] TenantError),
    /// The string is a detail for the operator, as is that of [`Self::CheckFailed`].
    #[error("The provider did not accept these details. Check that they are complete, and have not expired.")]
    KeyRejected(String),
    #[error("The provider could not be asked about these details. Check them, or try again shortly.")]
    CheckFailed(String),
    #[error("Too many keys have been tried. Try again in ten minutes.")]
    TooManyAttempts,
}

impl From<CheckError> for FormError {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Rejected(detail) => Self::KeyRejected(detail),
            CheckError::Failed(detail) => Self::CheckFailed(detail),
        }
    }
}

impl Credentials {
    /// Fails if nothing would try a key for `id` before it replaces a working one.
    pub(super) fn require_check(&self, id: &CredentialId, form: &FormSpec) -> Result<(), TenantError> {
        // A key is tried by the form's `check`, by the token endpoint if it belongs to an OAuth2 client, or by a
        // connect flow.
        if proof_url(form).is_some() || (self.flow_check.read())(id, PhaseKind::Connecting) {
            return Ok(());
        }
        Err(TenantError::Conflict(format!(
            "nothing would check a key for app `{}`: set its `check`, or give the tenant a pack with an `on_connect` flow",
            id.name
        )))
    }

    /// Tries the fields of a form at the provider, and returns the grant.
    ///
    /// The provider's response may *reveal* the customer's account and API URL. The inner error means that the key
    /// works, but the response lacks a value that the form needs for those.
    pub(super) async fn try_fields(
        &self,
        id: &CredentialId,
        form: &FormSpec,
        given: &BTreeMap<String, String>,
        same_account: Option<bool>,
    ) -> Result<Result<NewGrant, Refusal>, FormError> {
        let fields = check_fields(form, given)?;
        let resolved = resolve(form, &fields)?;
        spec::validate(&resolved.spec)?;
        let variables = subdomains(form, &fields);
        // This connection exists only in memory, so that the key can be sent like a stored credential.
        let mut document = Document { resolved: Some(resolved), variables, ..Document::connection() };
        document.session.id = random_token(&self.env);

        let key = id.key();
        let caller = Caller { deadline: env::deadline(CHECK_TIMEOUT), ..self.caller(&key, &document) };
        // Checks share the host's limit on concurrent token requests, which is divided fairly among the tenants.
        let _permit = timeout_at(caller.deadline, self.permits.acquire(id.tenant.as_ref(), 1)).await.map_err(failed)?;
        let mut response = Value::Null;
        // If the fields make an OAuth2 client, getting a token is the first test, and the check needs that token.
        if let Some(client) = document.oauth2() {
            let requested_at = self.env.now();
            let grant = document.session.grant(client).unwrap_or(Grant::Client);
            let tokens = oauth::exchange(caller, client, grant).await.map_err(failed)?;
            response = tokens.response.clone();
            document.session = self.next_session(Session::default(), Ok(tokens), requested_at);
        }
        let checked = self.check(caller, id, form.into(), &document, &response).await?;
        let Document { session, variables, .. } = document;
        let revealed = Revealed::from_responses(form.into(), &variables, &[&checked, &response]);
        Ok(revealed.map(|revealed| NewGrant { session, variables, fields, revealed, same_account }))
    }
}
