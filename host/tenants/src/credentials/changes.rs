//! Sets and patches credentials for the admin API, and decides who may set what.
//!
//! The [`Author`] is an operator or a tenant. An operator's URLs are trusted. A tenant's must not reach the operator's
//! networks, receive the requests of a destination that all tenants share, or be the target of a redirect from the
//! public listener.
//!
//! A change may also give a new *grant* (a customer's tokens or key) to a *connection*, which is a tenant's credential
//! that takes its other keys from the operator's *app* of the same name. Grants that an operator imports and grants
//! that a customer gives through a link both pass [`Credentials::with_grant`].
//!
//! A tenant can connect again with another of the customer's accounts at the provider, which work that began earlier
//! must not reach. Grants are therefore numbered, and a document's `account` records which numbers belong to the
//! present account. `revealed` has the account's name and API URL, as the provider has stated them.

use forebay_api::{ConnectionGrant, CredentialSpec, FormField, OAuth2Spec};
use forebay_core::model::account::{Account, Succession};
use forebay_core::model::url;
use forebay_store::ResourceKey;
use serde_json::{Map, Value};

use super::app_spec::{AppKeys, AppSpec};
use super::apps::{self, PreviousSecret};
use super::oauth::Tokens;
use super::refresh::Session;
use super::render::render;
use super::revealed::{Refusal, Revealed};
use super::template::{self, CALLBACK_PREFIX, Variables};
use super::variables::{MissingVariable, callback_variables, check_variables, endpoints};
use super::{CredentialId, Credentials, Document, NewGrant, invalid, spec};
use crate::entry::Entry;
use crate::presets::partial_move;
use crate::resources::not_found;
use crate::{TenantError, random_token};

/// The keys that a tenant may patch in a credential that an operator has set. Others could send its secrets elsewhere.
/// That includes `private_key`, because a key file names a token endpoint.
const ROTATED_KEYS: [&str; 11] = [
    "token",
    "username",
    "password",
    "key",
    "client_secret",
    "refresh_token",
    "access_key_id",
    "secret_access_key",
    "session_token",
    "secrets",
    "certificate",
];

/// A request to change a credential.
#[derive(Clone, Copy)]
pub enum Change<'a> {
    /// Creates or replaces it.
    Replace(&'a CredentialSpec),
    /// Applies a JSON merge patch (RFC 7396) to its keys.
    Patch(&'a Map<String, Value>),
}

/// Who changes a credential, or another part of a tenant's configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Author {
    /// An operator of all tenants.
    Operator {
        /// Whether to go on if an app's connections would stop working.
        force: bool,
    },
    /// The tenant itself.
    Tenant,
}

impl Credentials {
    /// Applies a change that was requested through the API.
    ///
    /// A credential's own grant survives if its client ID and token endpoint are unchanged. The connections and webhook
    /// secrets of an app survive if its client ID is. Nothing survives if an operator replaces what a tenant has set,
    /// or the reverse.
    ///
    /// # Errors
    ///
    /// [`TenantError::Invalid`] for invalid keys, [`TenantError::Forbidden`] if `author` may not set them,
    /// [`TenantError::NotFound`] if the tenant or a patched credential is missing, [`TenantError::Conflict`] if the
    /// stored credential or its connections prevent the change, and [`TenantError::Taken`] if another tenant has the
    /// account. After [`TenantError::Store`], the change may have been stored anyway.
    pub async fn submit(&self, id: &CredentialId, change: Change<'_>, author: Author) -> Result<(), TenantError> {
        self.resources.generate_key_if_missing();
        // These are the answers to an app's form, which the application has collected itself. They are tried at the
        // provider as if the customer had entered them through a link.
        if let Change::Replace(CredentialSpec::Connection(grant)) = change
            && !grant.fields.is_empty()
        {
            return Box::pin(self.connect(id, grant)).await;
        }
        let key = id.key();
        let last_account = self.last_account(id).await?;
        self.resources
            .update(&key, |entry| {
                let mut document = self.changed_document(id, entry, change, author, last_account.as_ref())?;
                // No connect flows try a grant that is set here, so it is accepted at once.
                document.keep_grant(&key.name);
                self.seal(&key, &document).map(Some)
            })
            .await
    }

    /// Returns the document that `change` makes of the stored `entry`.
    ///
    /// `last_account` is the account that the store remembers from an earlier connection of this name.
    fn changed_document(
        &self,
        id: &CredentialId,
        entry: Option<&Entry>,
        change: Change<'_>,
        author: Author,
        last_account: Option<&Account>,
    ) -> Result<Document, TenantError> {
        let key = id.key();
        let mut is_tenant_defined = author == Author::Tenant;
        let mut has_tenant_secrets = author == Author::Tenant;
        let (old, mut spec) = match change {
            Change::Replace(spec) => {
                (entry.map(|entry| self.keyring.open_replaced::<Document>(entry)).transpose()?.flatten(), spec.clone())
            }
            Change::Patch(patch) => {
                let old: Document = self.keyring.open(entry.ok_or_else(|| not_found(&key))?)?;
                let spec = patched(&old, patch, author)?;
                is_tenant_defined = old.is_tenant_defined;
                has_tenant_secrets |= old.has_tenant_secrets;
                (Some(old), spec)
            }
        };
        // A tenant that only rotates a secret in an operator's credential has not chosen the other keys.
        if is_tenant_defined || author != Author::Tenant {
            check_may_set(author, &spec)?;
            if let Some(client) = spec.oauth2() {
                self.check_addresses(&key, client)?;
            }
        }
        let own_account = old.as_ref().and_then(|old| old.account.clone());
        let is_new = own_account.is_none();
        let account = own_account.or_else(|| last_account.cloned());
        if let CredentialSpec::Connection(grant) = &spec {
            return self.imported(&key, Document { account, ..old.unwrap_or_else(Document::connection) }, grant);
        }
        if matches!(spec, CredentialSpec::Form(_)) && id.tenant.is_some() {
            return Err(invalid("a form is an app for all tenants: use `forebay app set`, or `shared=true`"));
        }
        spec::validate(&spec)?;
        if let Some(old) = &old {
            self.check_replaceable(id, old, &spec, author)?;
        }
        let replaced = old.clone();
        // Nothing is inherited between a tenant's definition and an operator's. A tenant's keys could send an
        // operator's grant anywhere, and an operator's keys would make a URL trusted that a tenant's server has named.
        let old = old.filter(|old| old.is_tenant_defined == is_tenant_defined);
        if let (Change::Replace(_), Some(old)) = (change, &old) {
            apps::keep_webhook_secrets(&old.spec, &mut spec);
        }
        let mut document = Document { is_tenant_defined, has_tenant_secrets, account, ..self.replaced(old, spec) };
        // A key that takes the place of a connection may belong to any account.
        if is_new && document.account.is_some() {
            document.begin_grant(&key.name, None, Succession::Fresh);
        }
        if let Some(replaced) = &replaced {
            self.retire(&key, replaced, &mut document);
        }
        Ok(document)
    }

    /// Reports an endpoint that the address guard (the SSRF filter) would deny, so that the mistake shows before the
    /// first token request. `authorize_url` is exempt, because only the customer's browser goes there.
    fn check_addresses(&self, key: &ResourceKey, client: &OAuth2Spec) -> Result<(), TenantError> {
        for (name, text) in endpoints(&mut client.clone()).filter(|(name, _)| *name != "authorize_url") {
            let (origin, _) = url::split_origin(text);
            if let Ok(url) = url::parse(origin) {
                let allowed = self.own_client(key).check(&url);
                allowed.map_err(|reason| TenantError::Invalid(format!("`{name}`: {reason}")))?;
            }
        }
        Ok(())
    }

    /// Fails if replacing `old` would break connections, which must be disconnected in an orderly way instead.
    fn check_replaceable(
        &self,
        id: &CredentialId,
        old: &Document,
        spec: &CredentialSpec,
        author: Author,
    ) -> Result<(), TenantError> {
        let name = &id.name;
        if old.is_connection() {
            return Err(id.not_a_credential());
        }
        // A credential that is no connection is busy only while its grant is being revoked.
        old.check_idle().map_err(|_| TenantError::Conflict(format!("`{name}` is being deleted: retry shortly")))?;
        let app_id = |spec| AppKeys::of(spec).map(|keys| keys.client_id);
        let ends_app = id.tenant.is_none() && app_id(&old.spec).is_some() && app_id(&old.spec) != app_id(spec);
        let is_forced = author == Author::Operator { force: true };
        if let Some(form) = old.spec.form() {
            let is_known =
                |new: &FormField| form.fields.iter().any(|old| (&old.name, old.kind) == (&new.name, new.kind));
            if !is_forced
                && !spec.form().is_some_and(|new| new.fields.iter().all(is_known))
                && self.has_connections(name)
            {
                return Err(TenantError::Conflict(format!(
                    "app `{name}` has connections, which have only its present `fields`: define another app, or force \
                     the change and let every customer connect again"
                )));
            }
        }
        if ends_app && !is_forced && self.has_connections(name) {
            return Err(TenantError::Conflict(format!(
                "app `{name}` has connections, which only work with its `client_id` and an `authorize_url`: define \
                 another app, or force the change and let every customer connect again"
            )));
        }
        Ok(())
    }

    /// Returns the document for `spec`, with the grant of `old` if that stays valid.
    fn replaced(&self, old: Option<Document>, spec: CredentialSpec) -> Document {
        let previous_secret = old.as_ref().and_then(|old| PreviousSecret::after(old, &spec, self.env.now()));
        let continues =
            |old: &Document| spec.oauth2().zip(old.spec.oauth2()).is_some_and(|(new, old)| new.continues(old));
        let Some(mut document) = old.filter(continues) else {
            let refresh_token = spec.oauth2().and_then(|client| client.refresh_token.clone());
            let session = Session { id: random_token(&self.env), refresh_token, ..Session::default() };
            return Document { previous_secret, ..Document::new(spec, session) };
        };
        document.session.failures = 0;
        // The API URL that the provider has named is dropped if the new keys no longer allow it or no longer ask for
        // one.
        let is_outdated =
            spec.oauth2().is_some_and(|client| document.revealed.adapt(client.into(), &document.variables).is_err());
        if is_outdated || spec.oauth2().is_some_and(|client| client.api_url.is_none()) {
            document.revealed.api_url = None;
        }
        // The provider's last response had an account or API URL that was refused, or has one that is no longer
        // allowed. Dropping the token forces a refresh, whose response is judged by the new keys, and nothing is sent
        // before it.
        if document.refusal.take().is_some() || is_outdated {
            document.session.access_token = None;
        }
        Document { spec, previous_secret, ..document }
    }

    /// Returns the connection for a grant that an operator has obtained elsewhere.
    fn imported(&self, key: &ResourceKey, old: Document, grant: &ConnectionGrant) -> Result<Document, TenantError> {
        if key.tenant.is_none() {
            return Err(invalid("a connection belongs to a tenant, and cannot be shared"));
        }
        if !old.is_connection() {
            return Err(TenantError::Conflict(format!("the tenant has a credential `{}`: delete it first", key.name)));
        }
        let (AppSpec::Consent(client), _) = self.app(&key.name)? else {
            return Err(invalid("the app is a form: set `fields`"));
        };
        let variables = imported_variables(&client, &grant.variables)?;
        let account = grant.account.clone().or_else(|| fixed_value(client.account.as_deref(), &variables));
        let api_url = grant.api_url.clone().or_else(|| fixed_value(client.api_url.as_deref(), &variables));
        if client.account.is_some() && account.is_none() {
            return Err(invalid("set `account`, because the app's connections have one"));
        }
        // Without an access token, the first refresh reveals the URL before anything is sent.
        if client.api_url.is_some() && api_url.is_none() && grant.access_token.is_some() {
            return Err(invalid("set `api_url`, because the app's connections have one"));
        }
        let mut session = Session {
            id: random_token(&self.env),
            refresh_token: grant.refresh_token.clone().filter(|token| !token.is_empty()),
            // For an app such as a GitHub App, the account is an installation, whose ID takes the place of a refresh
            // token.
            installation: if client.installation_token_url.is_some() { account.clone() } else { None },
            ..Session::default()
        };
        if let Some(access) = grant.access_token.clone() {
            // This only checks that the token can be put into a request.
            render(&CredentialSpec::Oauth2(*client.clone()), Some(&access), &variables)?;
            let tokens = Tokens {
                access,
                refresh: None,
                lifetime: None,
                refresh_lifetime: None,
                response: Value::Null,
                account: None,
            };
            session = self.next_session(session, Ok(tokens), self.env.now());
        } else if !session.can_refresh(&client) {
            return Err(invalid("set `refresh_token` or `access_token`"));
        }
        let grant = NewGrant { session, variables, fields: Variables::new(), revealed: Revealed { account, api_url } };
        let document = self.with_grant(key, (&*client).into(), old, grant);
        document.map_err(|refusal| match refusal {
            Refusal::InvalidAccount(_) | Refusal::InvalidApiUrl(_) => TenantError::Invalid(refusal.to_string()),
            _ => TenantError::Conflict(refusal.to_string()),
        })
    }

    /// Returns `old` with a new grant. The caller must either keep the grant, or start the connect flows that decide.
    ///
    /// *Connect flows* are the packs' flows that try a grant when a tenant connects. This fails while those or the
    /// disconnect flows are running, or while the old grant is being revoked.
    pub(super) fn with_grant(
        &self,
        key: &ResourceKey,
        client: AppKeys<'_>,
        old: Document,
        NewGrant { mut session, variables, fields, revealed }: NewGrant,
    ) -> Result<Document, Refusal> {
        old.check_idle()?;
        let replaced = old.clone();
        let client_id = old.is_connection().then(|| client.client_id.to_owned());
        // A variable names the customer's site or company, so another value is more than a new key.
        let has_moved = old.variables.iter().any(|(name, old)| variables.get(name).is_some_and(|new| new != old));
        // If the provider names no account, this decides whether the grant continues the old account or begins a new
        // one.
        let succession = if old.client_id.is_some() && !has_moved { Succession::Renewal } else { Succession::Fresh };
        // Another client may have other IDs for the same accounts.
        let account = if old.client_id == client_id { old.revealed.account } else { None };
        // The old site knows the webhook secrets that were registered there, and could send webhooks in the name of the
        // new site. Only disconnecting deletes those secrets.
        if has_moved && account.is_none() && !old.route_secrets.is_empty() {
            return Err(Refusal::AccountMismatch);
        }
        // Some providers issue a refresh token only at the first consent. That of another account must never be kept.
        let expires = session.access_token.as_ref().is_some_and(|token| token.expires_at().is_some());
        if expires && account.is_some() && account == revealed.account && !old.session.is_revoked {
            session.refresh_token = session.refresh_token.or(old.session.refresh_token);
        }
        // A connection never changes its named account. Keeping the old name makes `reveal` refuse a grant for another.
        let kept = Revealed { account: if client_id.is_some() { account } else { None }, api_url: None };
        let authorized_at = Some(self.env.now().as_millis());
        let mut document = Document {
            session,
            client_id,
            variables,
            fields,
            authorized_at,
            revealed: kept,
            refusal: None,
            failure: None,
            ..old
        };
        let named = revealed.account.clone();
        self.reveal(key, client, &mut document, revealed)?;
        if document.is_connection() {
            document.begin_grant(&key.name, named.as_deref(), succession);
        }
        self.retire(key, &replaced, &mut document);
        Ok(document)
    }
}

/// Fills in a template that needs no token response. Returns `None` if there is no template, or if it needs one.
fn fixed_value(text: Option<&str>, variables: &Variables) -> Option<String> {
    template::expand(text?, variables, &Value::Null).ok()
}

/// Returns the variables of an import, which also has those that the provider's redirect would supply.
fn imported_variables(client: &OAuth2Spec, given: &Variables) -> Result<Variables, TenantError> {
    let mut of_link = Variables::new();
    let mut query = Variables::new();
    for (name, value) in given.clone() {
        match name.strip_prefix(CALLBACK_PREFIX) {
            Some(parameter) => query.insert(parameter.to_owned(), value),
            None => of_link.insert(name, value),
        };
    }
    let mut variables = callback_variables(client, &query).map_err(|MissingVariable { name }| {
        invalid(format!("`variables` needs `{name}`, of letters, digits, `-` and `_`"))
    })?;
    variables.extend(check_variables(client, &of_link)?);
    Ok(variables)
}

/// Refuses what only an operator may set. An imported grant can claim any account, and with it that account's webhooks.
/// `return_urls` are the targets of redirects from the public listener.
fn check_may_set(author: Author, spec: &CredentialSpec) -> Result<(), TenantError> {
    match spec {
        _ if author != Author::Tenant => Ok(()),
        CredentialSpec::Connection(_) => Err(forbidden("import a grant: connect with a link")),
        CredentialSpec::Oauth2(client) if !client.return_urls.is_empty() => Err(forbidden("set `return_urls`")),
        _ => Ok(()),
    }
}

fn forbidden(action: &str) -> TenantError {
    TenantError::Forbidden(format!("this token is limited to a tenant and cannot {action}"))
}

/// Returns the spec of `old` with `patch` applied, if `author` may make that change.
fn patched(old: &Document, patch: &Map<String, Value>, author: Author) -> Result<CredentialSpec, TenantError> {
    if old.is_connection() {
        return Err(TenantError::Conflict("a connection has no keys of its own: use `forebay app set`".to_owned()));
    }
    // The tenant has chosen where the secrets go, and could change that or undo the patch afterwards.
    if old.is_tenant_defined && author != Author::Tenant {
        return Err(TenantError::Conflict(
            "the tenant has defined this credential, and could read what is patched into it: replace it as a whole"
                .to_owned(),
        ));
    }
    let kind: &str = (&old.spec).into();
    if patch.get("type").is_some_and(|new| new != kind) {
        return Err(TenantError::Invalid(format!("the credential has the type `{kind}`: replace it to change that")));
    }
    let is_rotation = patch.keys().all(|key| key == "type" || ROTATED_KEYS.contains(&key.as_str()));
    if author == Author::Tenant && !old.is_tenant_defined {
        if !is_rotation {
            return Err(forbidden("patch more than the secrets of a credential that an operator has set"));
        }
        // A secret of the tenant's choice could overlap a copy of the operator's, which would then not be masked.
        if let (CredentialSpec::Template(template), Some(new)) = (&old.spec, patch.get("secrets"))
            && template.secrets.keys().any(|name| new.get(name).is_none())
        {
            return Err(forbidden("rotate only some of a template's `secrets`: send all of them"));
        }
    }
    let mut keys = serde_json::json!(old.spec);
    check_endpoints(&keys, patch)?;
    // A form has the keys of its client in a table.
    if let Some(Value::Object(patch)) = patch.get("credential") {
        check_endpoints(&keys["credential"], patch)?;
    }
    merge(&mut keys, patch);
    // The stored keys are valid, so an error can only quote the patch.
    serde_json::from_value(keys).map_err(|error| TenantError::Invalid(format!("invalid change: {error}")))
}

/// Fails if `patch` moves a client to another server, but leaves an endpoint of `stored` that would get its tokens.
fn check_endpoints(stored: &Value, patch: &Map<String, Value>) -> Result<(), TenantError> {
    let Some((moved, mut left)) = stored.as_object().and_then(|stored| partial_move(stored, patch)) else {
        return Ok(());
    };
    // Only the customer's browser goes there.
    left.retain(|key| *key != "authorize_url");
    if left.is_empty() {
        return Ok(());
    }
    Err(invalid(format!(
        "`{moved}` has another host, whose grants must not reach the old one: also set `{}`, or remove a key with null \
         (`KEY=` on the command line)",
        left.join("`, `")
    )))
}

/// Applies a JSON merge patch (RFC 7396).
fn merge(target: &mut Value, patch: &Map<String, Value>) {
    let mut keys = if let Value::Object(keys) = target.take() { keys } else { Map::new() };
    for (key, value) in patch {
        match value {
            Value::Null => drop(keys.remove(key)),
            Value::Object(patch) => merge(keys.entry(key).or_insert(Value::Null), patch),
            value => drop(keys.insert(key.clone(), value.clone())),
        }
    }
    *target = Value::Object(keys);
}
