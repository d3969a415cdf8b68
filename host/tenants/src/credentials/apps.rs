//! Apps, and the connections of tenants to them.
//!
//! An app is a shared OAuth2 credential with an `authorize_url`. A connection is a tenant's credential of the same name.
//! It stores only its grant, and borrows the app's client whenever it is [opened](Credentials::open).
//!
//! Invariant: a connection's account is its resource's unique key, so an account has at most one tenant per app.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_api::{App, CredentialSpec, OAuth2Spec, WebhookSecretSource};
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_core::model::url;
use forebay_platform::secrets::{SECRETS_PER_FILE_MAX, Secret};
use forebay_store::{ResourceKey, ResourceOp};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::template::{self, Variables};
use super::{CredentialId, Credentials, Document};
use crate::TenantError;
use crate::resources::{CREDENTIAL_KIND, Entry, Listing};

/// Time for which a replaced client secret still verifies webhooks. Providers sign with it for a while, and retry.
const ROTATION_OVERLAP: Duration = Duration::from_secs(3_600);

/// The OAuth2 keys that a status shows. Parameters and headers are left out, because they may hold secrets.
const PUBLIC_KEYS: [&str; 13] = [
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
        let (before, after) = old.spec.oauth2().zip(spec.oauth2()).filter(|(a, b)| a.client_id == b.client_id)?;
        if before.client_secret == after.client_secret {
            return old.previous_secret.clone();
        }
        Some(Self { value: before.client_secret.clone()?, replaced_at: now.as_millis() })
    }
}

/// The client of a credential, with the variables filled in. It is derived, and never stored.
#[derive(Clone)]
pub(super) struct Resolved {
    pub(super) spec: CredentialSpec,
    /// For a connection, the version of the app that it came from.
    pub(super) app_version: Option<u64>,
}

impl Credentials {
    /// Returns the tenant whose connection to `app` has this account, as of this host's last sync.
    pub fn account_owner(&self, app: &CredentialName, account: &str) -> Option<TenantName> {
        self.resources.holder(&account_key(app.as_str(), account))?.tenant
    }

    /// Fails if the webhooks of `app` are verified with its client secret, which also signs tokens and proofs.
    pub fn require_webhook_secrets(&self, app: &CredentialName) -> Result<(), TenantError> {
        let active = self.active(&*self.app_entry(app.as_str())?)?;
        if app_client(app.as_str(), &active.document)?.webhook_secrets.is_empty() {
            return Err(TenantError::Conflict(format!(
                "the handshake must not sign with the client secret of app `{app}`: set its `webhook_secrets`"
            )));
        }
        Ok(())
    }

    /// Returns the secrets that verify the webhooks of `app`, newest first. There is at least one.
    pub fn webhook_secrets(&self, app: &CredentialName) -> Result<Arc<[Secret]>, TenantError> {
        let active = self.active(&*self.app_entry(app.as_str())?)?;
        let client = app_client(app.as_str(), &active.document)?;
        let is_recent =
            |secret: &&PreviousSecret| self.env.now() < Timestamp::from_millis(secret.replaced_at) + ROTATION_OVERLAP;
        let previous = active.document.previous_secret.iter().filter(is_recent).map(|secret| &secret.value);
        let secret = |value: &String| Secret::new(value.as_bytes());
        match (&client.webhook_secrets[..], &client.client_secret) {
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
        self.active(&entry).map_or_else(|_| self.is_connection_entry(&entry), |active| active.is_connection())
    }

    fn is_connection_entry(&self, entry: &Entry) -> bool {
        self.keyring.open::<Document>(entry).is_ok_and(|document| document.is_connection())
    }

    /// Returns `true` if any tenant has a connection to the app `name`.
    pub(super) fn has_connections(&self, name: &CredentialName) -> bool {
        let is_named = |key: &ResourceKey| key.tenant.is_some() && key.name == name.as_str();
        let named = |entry: &Arc<Entry>| is_named(&entry.resource.key).then(|| Arc::clone(entry));
        self.resources.page(CREDENTIAL_KIND, &Listing::ALL, named).iter().any(|entry| self.is_connection_entry(entry))
    }

    pub(super) fn app_entry(&self, name: &str) -> Result<Arc<Entry>, TenantError> {
        self.resources.get(&ResourceKey::new(CREDENTIAL_KIND, None, name)).ok_or_else(|| not_an_app(name))
    }

    /// Returns the client of the app `name`, with its placeholders, and the app's version.
    pub(super) fn app(&self, name: &str) -> Result<(OAuth2Spec, u64), TenantError> {
        let entry = self.app_entry(name)?;
        Ok((app_client(name, &self.active(&entry)?.document)?.clone(), entry.resource.version))
    }

    /// Decrypts a credential and resolves its client.
    pub(super) fn open(&self, entry: &Entry) -> Result<Document, TenantError> {
        let mut document = self.keyring.open(entry)?;
        self.resolve(&entry.resource.key, &mut document)?;
        Ok(document)
    }

    /// Makes [`Document::oauth2`] return the client to use. Fails if a connection no longer fits its app.
    pub(super) fn resolve(&self, key: &ResourceKey, document: &mut Document) -> Result<(), TenantError> {
        let name = &key.name;
        let (client, app_version) = match &document.spec {
            CredentialSpec::Connection(_) => {
                let (client, version) = self.app(name)?;
                if document.client_id.is_none() {
                    return Err(TenantError::Conflict(format!(
                        "the connection to `{name}` has no grant: connect again"
                    )));
                }
                if document.client_id.as_ref() != Some(&client.client_id) {
                    let message = format!("app `{name}` has another `client_id` than this grant: connect again");
                    return Err(TenantError::Conflict(message));
                }
                document.revealed.adapt(&client, &document.variables).map_err(|refusal| {
                    TenantError::Conflict(format!("{refusal}: change app `{name}`, or connect again"))
                })?;
                (client, Some(version))
            }
            CredentialSpec::Oauth2(client) if !document.variables.is_empty() => (client.clone(), None),
            _ => return Ok(()),
        };
        let client = with_variables(client, &document.variables).map_err(|variable| {
            TenantError::Conflict(format!("`{name}` now needs the variable `{variable}`: connect again"))
        })?;
        document.resolved = Some(Resolved { spec: CredentialSpec::Oauth2(client), app_version });
        Ok(())
    }

    /// Returns the operation that stores a credential, and claims the account if it is a connection.
    ///
    /// Applying it fails with [`TenantError::Taken`] if another tenant has that account.
    pub(super) fn seal(&self, key: &ResourceKey, document: &Document) -> Result<ResourceOp, TenantError> {
        let account = document.revealed.account.as_ref().filter(|_| document.is_connection());
        self.keyring.seal_unique(key, document, account.map(|account| account_key(&key.name, account)))
    }
}

fn app_client<'a>(name: &str, document: &'a Document) -> Result<&'a OAuth2Spec, TenantError> {
    document.spec.oauth2().filter(|client| client.authorize_url.is_some()).ok_or_else(|| not_an_app(name))
}

fn not_an_app(name: &str) -> TenantError {
    TenantError::Conflict(format!(
        "there is no app `{name}`: run `forebay credential set {name} --shared oauth2` with an `authorize_url`"
    ))
}

/// Returns the unique key of an account. It is a digest, so it has a fixed size and is compared exactly by any engine.
fn account_key(app: &str, account: &str) -> String {
    HEXLOWER.encode(digest(&SHA256, format!("account/{app}/{account}").as_bytes()).as_ref())
}

/// Returns the provider's endpoints, which may contain variables, with their keys.
pub(super) fn endpoints(client: &mut OAuth2Spec) -> impl Iterator<Item = (&'static str, &mut String)> {
    let urls = [
        ("token_url", Some(&mut client.token_url)),
        ("authorize_url", client.authorize_url.as_mut()),
        ("refresh_url", client.refresh_url.as_mut()),
        ("revoke_url", client.revoke_url.as_mut()),
    ];
    urls.into_iter().filter_map(|(key, url)| Some((key, url?)))
}

/// Returns the variables that a link must supply.
pub(super) fn variable_names(client: &OAuth2Spec) -> BTreeSet<String> {
    let mut copy = client.clone();
    let templates = endpoints(&mut copy).map(|(_, url)| &*url).chain(&client.api_url).chain(&client.issuer);
    templates.flat_map(|text| template::variables(text)).map(str::to_owned).collect()
}

/// Returns the variables of a link or an import, normalized, if they are exactly those that the client needs.
pub(super) fn check_variables(client: &OAuth2Spec, given: &BTreeMap<String, String>) -> Result<Variables, TenantError> {
    let names = variable_names(client);
    if !given.keys().eq(&names) {
        let expected =
            if names.is_empty() { "be empty".to_owned() } else { format!("have exactly the keys {names:?}") };
        return Err(TenantError::Invalid(format!("`variables` must {expected}")));
    }
    let normalize = |(name, value): (&String, &String)| match template::normalize_value(value) {
        Some(value) => Ok((name.clone(), value)),
        None => Err(TenantError::Invalid(format!(
            "variable `{name}` must be one label of a host name, such as `my-shop`: letters, digits and hyphens"
        ))),
    };
    given.iter().map(normalize).collect()
}

/// Returns the keys of a credential that its status shows.
pub(super) fn public_keys(spec: &CredentialSpec) -> BTreeMap<String, Value> {
    let Some(mut shown) = spec.oauth2().cloned() else { return BTreeMap::new() };
    endpoints(&mut shown).for_each(|(_, text)| *text = url::elide_query(text.clone()));
    shown.api_url = shown.api_url.map(url::elide_query);
    let mut keys = serde_json::json!(shown);
    let options = PUBLIC_KEYS.iter().map(|key| ((*key).to_owned(), keys[*key].take()));
    let is_set = |value: &Value| !value.is_null() && value.as_array().is_none_or(|values| !values.is_empty());
    options.filter(|(_, value)| is_set(value)).collect()
}

/// Describes a shared credential if it is an app. The caller knows the redirect URI.
pub(super) fn describe(spec: &CredentialSpec) -> Option<App> {
    let client = spec.oauth2().filter(|client| client.authorize_url.is_some())?;
    let webhooks_verified_with = match (&client.webhook_secrets[..], &client.client_secret) {
        ([], None) => None,
        ([], Some(_)) => Some(WebhookSecretSource::ClientSecret),
        _ => Some(WebhookSecretSource::WebhookSecrets),
    };
    let variables = variable_names(client).into_iter().collect();
    Some(App { redirect_uri: None, variables, webhooks_verified_with })
}

/// Gives a replacement the webhook secrets of the same client, if it has none.
///
/// They cannot be read back, and without them the webhooks of all tenants would fail.
pub(super) fn keep_webhook_secrets(old: &CredentialSpec, new: &mut CredentialSpec) {
    if let (CredentialSpec::Oauth2(old), CredentialSpec::Oauth2(new)) = (old, new)
        && old.client_id == new.client_id
        && new.webhook_secrets.is_empty()
    {
        new.webhook_secrets.clone_from(&old.webhook_secrets);
    }
}

/// Fills in the variables of the provider's endpoints, or returns the name of one that is missing.
pub(super) fn with_variables(mut client: OAuth2Spec, variables: &Variables) -> Result<OAuth2Spec, String> {
    let expand = |text: &str| template::expand(text, variables, &Value::Null).map_err(str::to_owned);
    for (_, url) in endpoints(&mut client) {
        *url = expand(url)?;
    }
    client.issuer = client.issuer.as_deref().map(expand).transpose()?;
    Ok(client)
}

/// Validates the keys that concern links and what a grant reveals. Returns the client with examples for its variables.
pub(super) fn validate(client: &OAuth2Spec) -> Result<OAuth2Spec, TenantError> {
    let invalid = |key: &str, problem: &str| TenantError::Invalid(format!("`{key}` {problem}"));
    let check = |key: &str, text: &str| template::check(text).map_err(|problem| invalid(key, &problem));
    let check_fixed = |key: &str, url: &str| {
        check(key, url)?;
        if template::reads_response(url) {
            return Err(invalid(key, "cannot depend on the token response"));
        }
        if template::variables(url).next().is_some() && !template::has_fixed_domain(url) {
            return Err(invalid(key, "may have variables only in its path or before a domain, as in `{shop}.a.com`"));
        }
        Ok(())
    };
    endpoints(&mut client.clone()).try_for_each(|(key, url)| check_fixed(key, url))?;
    client.issuer.iter().try_for_each(|issuer| check_fixed("issuer", issuer))?;
    let examples: Variables = variable_names(client).into_iter().map(|name| (name, "a".to_owned())).collect();
    if client.authorize_url.is_none() && !(examples.is_empty() && client.return_urls.is_empty()) {
        return Err(invalid("authorize_url", "is needed for variables and `return_urls`, which belong to links"));
    }
    match &client.api_url {
        Some(text) if template::reads_response(text) => {
            check("api_url", text)?;
            if client.api_hosts.is_empty() {
                return Err(invalid("api_hosts", "must list the hosts that the token response may name in `api_url`"));
            }
        }
        Some(text) => {
            check_fixed("api_url", text)?;
            let example = template::expand(text, &examples, &Value::Null).unwrap_or_default();
            url::parse(&example).map_err(|error| invalid("api_url", &error.to_string()))?;
        }
        None => {}
    }
    let is_wide = |pattern: String| pattern.strip_prefix('*').is_some_and(|domain| domain.matches('.').count() < 2);
    if client.api_hosts.iter().map(ToString::to_string).any(is_wide) {
        return Err(invalid("api_hosts", "must name the provider's domains, such as `*.my.example.com`"));
    }
    if let Some(account) = &client.account {
        check("account", account)?;
        // The provider vouches for a variable only by issuing tokens at the URL that contains it.
        let proven: Vec<_> = template::variables(&client.token_url).collect();
        if template::variables(account).any(|name| !proven.contains(&name)) {
            return Err(invalid("account", "may only use the variables of `token_url`"));
        }
        if !account.contains('{') {
            return Err(invalid("account", "must have a placeholder, such as `{/team/id}`"));
        }
    }
    if client.webhook_secrets.len() > SECRETS_PER_FILE_MAX || client.webhook_secrets.iter().any(String::is_empty) {
        return Err(invalid("webhook_secrets", &format!("may have up to {SECRETS_PER_FILE_MAX} non-empty values")));
    }
    for text in &client.return_urls {
        let parsed = url::parse(text).map_err(|error| invalid("return_urls", &error.to_string()))?;
        if parsed.query().is_some() || text.contains('*') || url::check_path(parsed.path()).is_err() {
            return Err(invalid("return_urls", "must be exact URLs, without a query, wildcards or dot segments"));
        }
    }
    with_variables(client.clone(), &examples).map_err(|_| invalid("token_url", "has an invalid placeholder"))
}
