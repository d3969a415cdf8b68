//! Apps, and the connections of tenants to them.
//!
//! An app is a shared credential: an OAuth2 client with an `authorize_url`, or a form. A connection's credential stores
//! only its grant. [`Credentials::open`] adds the rest from the app, and [`Credentials::seal`] encrypts it for the store.
//!
//! Because apps and grants are credentials, destinations, refreshes, rekeying and erasure need no special case, and
//! rotating a client secret is one write. A connection does record the client ID that its grant was given to, because
//! the refusal to change the client of an app with connections can race with a new one. A grant is thus never sent with
//! another client's secret, and then mistaken for revoked.
//!
//! The claim on an account is a column of the grant's row, so whatever deletes the grant releases it. A separate table
//! would need a second write, and a repair after a crash between the two.
//!
//! Invariant: a connection's account is a unique key in the store, so an account has at most one tenant per app.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_api::{App, CredentialSpec, WebhookSecretSource};
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_platform::secrets::{Secret, Secrets};
use forebay_store::{Resource, ResourceKey, ResourceOp};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::app_spec::{AppKeys, AppSpec};
use super::variables::{callback_names, variable_names, with_variables};
use super::{CredentialId, Credentials, Document, Resolved, app_name, fields};
use crate::entry::Entry;
use crate::resources::{CREDENTIAL_KIND, Listing};
use crate::{TenantError, keyring};

/// Time for which a replaced client secret still verifies webhooks. Providers sign with it for a while, and retry.
const ROTATION_OVERLAP: Duration = Duration::from_secs(3_600);

/// The keys of a client or a form that a status shows. Parameters and headers are left out, because they may hold
/// secrets.
const PUBLIC_KEYS: [&str; 19] = [
    "title",
    "check",
    "client_id",
    "client_auth",
    "authorize_url",
    "token_url",
    "refresh_url",
    "revoke_url",
    "scopes",
    "pkce",
    "return_urls",
    "issuer",
    "account",
    "account_scopes",
    "label",
    "same_account",
    "revoke_ends_account",
    "api_url",
    "api_hosts",
];

/// A client secret that has been replaced.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PreviousSecret {
    value: String,
    /// Unix time in milliseconds.
    replaced_at: i64,
}

impl PreviousSecret {
    /// Returns the previous secret of a shared credential once `spec` has replaced that of `old`.
    pub(super) fn after(old: &Document, spec: &CredentialSpec, now: Timestamp) -> Option<Self> {
        let before = old.spec.oauth2()?;
        let after = spec.oauth2()?;
        if before.client_id != after.client_id {
            return None;
        }
        if before.client_secret == after.client_secret {
            return old.previous_secret.clone();
        }
        Some(Self { value: before.client_secret.clone()?, replaced_at: now.as_millis() })
    }
}

impl Credentials {
    /// Returns the client for URLs that an operator has chosen.
    pub fn operator_client(&self) -> &forebay_platform::outbound::Client {
        &self.clients.operator
    }

    /// Checks that the webhooks of `app` are not verified with its client secret, which also signs tokens and proofs.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the app is missing or unreadable, or has no `webhook_secrets`.
    pub fn require_webhook_secrets(&self, app: &CredentialName) -> Result<(), TenantError> {
        let active = self.active(&*self.app_entry(app.as_str())?)?;
        if app_client(app.as_str(), &active.document)?.webhook_secrets.is_empty() {
            return Err(TenantError::Conflict(format!(
                "the route must not use the client secret of app `{app}`: set its `webhook_secrets`"
            )));
        }
        Ok(())
    }

    /// Returns the secrets that verify the webhooks of `app`, newest first. There is at least one.
    ///
    /// # Errors
    ///
    /// [`TenantError::Conflict`] if the app is missing or unreadable, or has no secret.
    pub fn webhook_secrets(&self, app: &CredentialName) -> Result<Arc<[Secret]>, TenantError> {
        let active = self.active(&*self.app_entry(app.as_str())?)?;
        let client = app_client(app.as_str(), &active.document)?;
        let is_recent =
            |secret: &&PreviousSecret| self.env.now() < Timestamp::from_millis(secret.replaced_at) + ROTATION_OVERLAP;
        let previous = active.document.previous_secret.iter().filter(is_recent).map(|secret| &secret.value);
        let secret = |value: &String| Secret::new(value.as_bytes());
        match (client.webhook_secrets, client.client_secret) {
            ([], None) => Err(TenantError::Conflict(format!("app `{app}` has no secret: set its `webhook_secrets`"))),
            ([], Some(current)) => Ok([current].into_iter().chain(previous).map(secret).collect()),
            (secrets, _) => Ok(secrets.iter().map(secret).collect()),
        }
    }

    /// Returns `true` if the shared credential `name` is an app.
    pub fn is_app(&self, name: &CredentialName) -> bool {
        let active = self.app_entry(name.as_str()).and_then(|entry| self.active(&entry));
        active.is_ok_and(|active| app_client(name.as_str(), &active.document).is_ok())
    }

    /// Returns `true` if the credential is a connection, even one whose app is gone.
    pub fn is_connection(&self, id: &CredentialId) -> bool {
        let Some(entry) = self.resources.get(&id.key()) else { return false };
        match self.active(&entry) {
            Ok(active) => active.is_connection(),
            Err(_) => self.is_connection_entry(&entry),
        }
    }

    fn is_connection_entry(&self, entry: &Entry) -> bool {
        self.keyring.open::<Document>(entry).is_ok_and(|document| document.is_connection())
    }

    /// Returns `true` if any tenant has a connection to the app `name`.
    pub(super) fn has_connections(&self, name: &CredentialName) -> bool {
        // Decrypting happens afterwards, because the selection runs under the cache's lock.
        let entries = self.resources.page(CREDENTIAL_KIND, &Listing::ALL, |entry| {
            let key = &entry.resource.key;
            if key.tenant.is_some() && app_name(key) == name.as_str() { Some(Arc::clone(entry)) } else { None }
        });
        entries.iter().any(|entry| self.is_connection_entry(entry))
    }

    pub(super) fn app_entry(&self, name: &str) -> Result<Arc<Entry>, TenantError> {
        self.resources.get(&ResourceKey::new(CREDENTIAL_KIND, None, name)).ok_or_else(|| not_an_app(name))
    }

    /// Returns the app `name`, with its placeholders, and its version.
    pub(super) fn app(&self, name: &str) -> Result<(AppSpec, u64), TenantError> {
        let entry = self.app_entry(name)?;
        let app = AppSpec::of(&self.active(&entry)?.document.spec).ok_or_else(|| not_an_app(name))?;
        Ok((app, entry.resource.version))
    }

    /// Returns all apps that this host can decrypt.
    pub(super) fn apps(&self) -> Vec<(CredentialName, AppSpec)> {
        let names = self.resources.page(CREDENTIAL_KIND, &Listing::ALL, |entry| {
            let key = &entry.resource.key;
            if key.tenant.is_none() { key.name.parse::<CredentialName>().ok() } else { None }
        });
        names.into_iter().filter_map(|name| self.app(name.as_str()).ok().map(|(app, _)| (name, app))).collect()
    }

    /// Decrypts a credential and resolves its client.
    pub(super) fn open(&self, entry: &Entry) -> Result<Document, TenantError> {
        let mut document = self.keyring.open(entry)?;
        self.resolve(&entry.resource.key, &mut document)?;
        Ok(document)
    }

    /// Sets [`Document::resolved`] to the spec to use: the app's for a connection, and with the variables filled in.
    /// Fails if a connection no longer fits its app.
    pub(super) fn resolve(&self, key: &ResourceKey, document: &mut Document) -> Result<(), TenantError> {
        let name = app_name(key);
        let (client, app_version, app_retired) = match &document.spec {
            CredentialSpec::Connection(_) => {
                let (app, version) = self.app(name)?;
                let app_retired = self.active(&*self.app_entry(name)?)?.document.retired.clone();
                // The client ID is stored with a grant, so it is missing only if no grant has been kept.
                if document.client_id.is_none() {
                    return Err(TenantError::Conflict(format!(
                        "the connection to `{name}` has no grant: connect again"
                    )));
                }
                if document.client_id.as_deref() != Some(app.keys().client_id) {
                    let message = format!("app `{name}` has another `client_id` than this grant: connect again");
                    return Err(TenantError::Conflict(message));
                }
                // The API URL that the provider has named must still be one that the app allows.
                document.revealed.adapt(app.keys(), &document.variables).map_err(|refusal| {
                    TenantError::Conflict(format!("{refusal}: change app `{name}`, or connect again"))
                })?;
                match app {
                    AppSpec::Consent(client) => (*client, Some(version), app_retired),
                    AppSpec::Form(form) => {
                        let resolved = fields::resolve(&form, &document.fields).map_err(|error| {
                            TenantError::Conflict(format!("app `{name}` has changed, and now {error}: connect again"))
                        })?;
                        document.resolved = Some(Resolved { app_version: Some(version), app_retired, ..resolved });
                        return Ok(());
                    }
                }
            }
            CredentialSpec::Oauth2(client) if !document.variables.is_empty() => (client.clone(), None, Vec::new()),
            _ => return Ok(()),
        };

        // These variables came with the provider's redirect after the consent. If the client has begun to use another
        // one since, only a new consent can supply it.
        if let Some(missing) = callback_names(&client).into_iter().find(|name| !document.variables.contains_key(name)) {
            return Err(needs_variable(name, &missing));
        }
        let client =
            with_variables(client, &document.variables).map_err(|missing| needs_variable(name, &missing.name))?;
        document.resolved = Some(Resolved {
            spec: CredentialSpec::Oauth2(client),
            app_version,
            secrets: Vec::new(),
            app_secrets: Vec::new(),
            app_retired,
        });
        Ok(())
    }

    /// Returns the operation that stores a credential. For a connection, it claims the account and reports any change.
    ///
    /// Applying it fails with [`TenantError::Taken`] if another tenant has that account.
    pub(super) fn seal(&self, key: &ResourceKey, document: &Document) -> Result<ResourceOp, TenantError> {
        let unique_key = document.is_connection().then(|| connection_key(key, document.revealed.account.as_deref()));
        let Some(number) = document.number else { return self.keyring.seal_unique(key, document, unique_key) };
        let mut document = document.clone();
        let change = self.take_change(key, &mut document);
        let encrypted = self.keyring.encrypt(key, &document)?;
        let transitions = document.transitions;
        Ok(ResourceOp::SetConnection { document: encrypted, unique_key, number, transitions, change })
    }
}

fn app_client<'a>(name: &str, document: &'a Document) -> Result<AppKeys<'a>, TenantError> {
    AppKeys::of(&document.spec).ok_or_else(|| not_an_app(name))
}

/// Returns `true` if links can be made for any credential among `resources` that `secrets` can decrypt.
pub fn uses_links(secrets: &Secrets, resources: &[Resource]) -> bool {
    let keys = keyring::read(secrets).unwrap_or_default();
    let credentials = resources.iter().filter(|resource| resource.key.kind == CREDENTIAL_KIND);
    let mut documents = credentials.filter_map(|resource| keyring::open::<Document>(&keys, resource).ok());
    documents.any(|document| AppKeys::of(&document.spec).is_some())
}

fn needs_variable(name: &str, variable: &str) -> TenantError {
    TenantError::Conflict(format!("`{name}` now needs the variable `{variable}`: connect again"))
}

fn not_an_app(name: &str) -> TenantError {
    TenantError::Conflict(format!("there is no app `{name}`: define it with `forebay app set {name}`"))
}

/// Returns the unique key of an account. It is a digest, so it has a fixed size and is compared exactly by any engine.
pub(crate) fn account_key(app: &str, account: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, format!("account/{app}/{account}").as_bytes()).as_ref())
}

/// Returns the unique key of the credential `key`, by which the store knows that it is a connection's.
pub(crate) fn connection_key(key: &ResourceKey, account: Option<&str>) -> String {
    if let Some(account) = account {
        return account_key(app_name(key), account);
    }
    let tenant = key.tenant.as_ref().map_or("", TenantName::as_str);
    HEXLOWER.encode(digest(&SHA256, format!("connection/{tenant}/{}", key.name).as_bytes()).as_ref())
}

/// Returns the keys of a credential that its status shows.
pub(super) fn public_keys(spec: &CredentialSpec) -> BTreeMap<String, Value> {
    if !matches!(spec, CredentialSpec::Oauth2(_) | CredentialSpec::Form(_)) {
        return BTreeMap::new();
    }
    let mut keys = serde_json::json!(spec);
    // A query may hold a secret.
    for key in ["token_url", "authorize_url", "refresh_url", "revoke_url", "api_url", "check"] {
        if let Value::String(text) = &mut keys[key]
            && let Some((base, _)) = text.split_once('?')
        {
            *text = format!("{base}?…");
        }
    }
    let options = PUBLIC_KEYS.iter().map(|key| ((*key).to_owned(), keys[*key].take()));
    let is_set = |value: &Value| !value.is_null() && value.as_array().is_none_or(|values| !values.is_empty());
    options.filter(|(_, value)| is_set(value)).collect()
}

/// Describes a shared credential if it is an app. The caller knows the redirect URI.
pub(super) fn describe(spec: &CredentialSpec) -> Option<App> {
    let client = AppKeys::of(spec)?;
    let webhooks_verified_with = match (client.webhook_secrets, client.client_secret) {
        ([], None) => None,
        ([], Some(_)) => Some(WebhookSecretSource::ClientSecret),
        _ => Some(WebhookSecretSource::WebhookSecrets),
    };
    let variables = spec.oauth2().into_iter().flat_map(variable_names).collect();
    let fields = spec.form().map(|form| form.fields.clone()).unwrap_or_default();
    Some(App { redirect_uri: None, variables, fields, webhooks_verified_with })
}

/// Copies the webhook secrets of `old` to its replacement `new`, if that is the same client and states none.
///
/// They cannot be read back, and without them the webhooks of all tenants would fail.
pub(super) fn keep_webhook_secrets(old: &CredentialSpec, new: &mut CredentialSpec) {
    let (old, new) = match (old, new) {
        (CredentialSpec::Oauth2(old), CredentialSpec::Oauth2(new)) if old.client_id == new.client_id => {
            (&old.webhook_secrets, &mut new.webhook_secrets)
        }
        (CredentialSpec::Form(old), CredentialSpec::Form(new)) => (&old.webhook_secrets, &mut new.webhook_secrets),
        _ => return,
    };
    if new.is_empty() {
        new.clone_from(old);
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn account_key_is_scoped_to_its_app() {
        assert_parts_matter(|[app, account]| account_key(app, account));
    }
}
