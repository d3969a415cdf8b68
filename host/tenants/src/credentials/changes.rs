//! Sets and patches credentials for the admin API, and decides who may set what.
//!
//! The [`Author`] is an operator or a tenant. An operator's URLs are trusted. A tenant's must not reach the operator's
//! networks, receive the requests of a destination that all tenants share, or be the target of a redirect from the
//! public listener.
//!
//! A change may also give a new grant to a connection. Grants that an operator imports and grants that a customer gives
//! through a link both pass [`Credentials::with_grant`].

use forebay_api::{ConnectionGrant, CredentialSpec, FormField, OAuth2Spec, convert_whole_floats};
use forebay_core::model::url;
use forebay_store::ResourceKey;
use serde_json::{Map, Value};

use super::app_spec::AppKeys;
use super::apps::{self, PreviousSecret};
use super::placement::Offer;
use super::refresh::Session;
use super::revealed::{Refusal, Revealed, refused};
use super::variables::endpoints;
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
    /// Creates it, and fails if it exists.
    Create(&'a CredentialSpec),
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
        self.apply(id, change, author).await.map(drop)
    }

    /// Like [`Self::submit`], for a grant. Returns the credential that has got it, which is not `id` if the account is
    /// connected under another name.
    ///
    /// # Errors
    ///
    /// As for [`Self::submit`], or [`TenantError::NotConnected`] if the fields of a form are not kept.
    pub async fn set_connection(
        &self,
        id: &CredentialId,
        grant: &ConnectionGrant,
        author: Author,
    ) -> Result<CredentialId, TenantError> {
        self.apply(id, Change::Replace(&CredentialSpec::Connection(grant.clone())), author).await
    }

    async fn apply(&self, id: &CredentialId, change: Change<'_>, author: Author) -> Result<CredentialId, TenantError> {
        self.resources.generate_key_if_missing();
        if let Change::Replace(spec @ CredentialSpec::Connection(grant)) = change {
            // These are the answers to an app's form, which the application has collected itself. They are tried at the
            // provider as if the customer had entered them through a link.
            if !grant.fields.is_empty() {
                return Box::pin(self.connect(id, grant)).await;
            }
            check_may_set(author, spec)?;
            return Box::pin(self.import(id, grant)).await;
        }
        let build = |id: &CredentialId, entry: Option<&Entry>| self.changed_document(id, entry, change, author);
        Ok(Box::pin(self.store_document(id, build, refused)).await?.credential)
    }

    /// Returns the document that `change` makes of the stored `entry`. No connect flows try a grant that is set here.
    fn changed_document(
        &self,
        id: &CredentialId,
        entry: Option<&Entry>,
        change: Change<'_>,
        author: Author,
    ) -> Result<(Document, Option<Offer>), TenantError> {
        let key = id.key();
        let mut is_tenant_defined = author == Author::Tenant;
        let mut has_tenant_secrets = author == Author::Tenant;
        let (old, mut spec) = match change {
            Change::Create(CredentialSpec::Connection(_)) => return Err(invalid("a connection is not a credential")),
            Change::Create(_) if entry.is_some() => {
                return Err(TenantError::Conflict(format!(
                    "a credential or an app named `{}` already exists",
                    id.name
                )));
            }
            Change::Create(spec) => (None, spec.clone()),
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
        let number = replaced.as_ref().and_then(|replaced| replaced.number);
        let mut document = Document { is_tenant_defined, has_tenant_secrets, number, ..self.replaced(old, spec) };
        if let Some(replaced) = &replaced {
            document.presumes_renewal = replaced.presumes_renewal;
            self.retire(&key, replaced, &mut document);
        }
        // A key that takes the place of a connection may belong to any account.
        let has_roster = |tenant| self.in_roster(tenant, &id.name, |_| Some(())).is_some();
        let is_new_grant =
            number.is_none() && id.tenant.as_ref().is_some_and(|tenant| self.is_app(&id.name) || has_roster(tenant));
        Ok((document, is_new_grant.then(Offer::default)))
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

    /// Returns `old` with a new grant, and for a connection what [places](Credentials::store_document) that. Fails
    /// during a phase.
    pub(super) fn with_grant(
        &self,
        key: &ResourceKey,
        client: AppKeys<'_>,
        old: Document,
        NewGrant { mut session, variables, fields, revealed, same_account }: NewGrant,
    ) -> Result<(Document, Option<Offer>), Refusal> {
        old.check_idle()?;
        let replaced = old.clone();
        let client_id = old.is_connection().then(|| client.client_id.to_owned());
        let is_named = revealed.account.is_some();
        let is_same =
            self.is_same_account(key, AppKeys { names_accounts: is_named, ..client }, &old, &variables, same_account)?;
        let offer = old.is_connection().then(|| Offer {
            account: revealed.account.clone(),
            is_same,
            has_rival: old.client_id == client_id,
            previous: None,
        });
        // Another client may have other IDs for the same accounts.
        let account = if old.client_id == client_id { old.revealed.account } else { None };
        // Some providers issue a refresh token only at the first consent. That of another account must never be kept.
        let expires = session.access_token.as_ref().is_some_and(|token| token.expires_at().is_some());
        if expires && account.is_some() && account == revealed.account && !old.session.is_revoked {
            session.refresh_token = session.refresh_token.or(old.session.refresh_token);
        }
        // A connection never changes its named account. Keeping the old name makes `reveal` refuse a grant for another.
        let kept = Revealed { account: if client_id.is_some() { account } else { None }, ..Revealed::default() };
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
            inquiry: None,
            ..old
        };
        self.reveal(key, client, &mut document, revealed)?;
        self.retire(key, &replaced, &mut document);
        Ok((document, offer))
    }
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
    check_removals(&keys, patch, "")?;
    check_endpoints(&keys, patch)?;
    // A form has the keys of its client in a table.
    if let Some(Value::Object(patch)) = patch.get("credential") {
        check_endpoints(&keys["credential"], patch)?;
    }
    merge(&mut keys, patch);
    convert_whole_floats(&mut keys);
    CredentialSpec::parse(&keys).map_err(|error| TenantError::Invalid(format!("invalid change: {error}")))
}

/// Fails if `patch` removes a key that the credential's type lacks. The API never returns secrets, so nothing else
/// would show that a misspelled name has left one in place.
///
/// The entries of a map can have any name, and their removal must be safe to repeat. `place` precedes the reason.
fn check_removals(stored: &Value, patch: &Map<String, Value>, place: &str) -> Result<(), TenantError> {
    let kind = patch.get("type").unwrap_or(&stored["type"]).as_str().unwrap_or_default();
    for (key, value) in patch {
        match value {
            Value::Null if stored.get(key).is_none() => {
                CredentialSpec::check_key(kind, key)
                    .map_err(|error| invalid(format!("invalid change: {place}{error}")))?;
            }
            Value::Object(patch) if key == "credential" => check_removals(&stored[key], patch, "in `credential`, ")?,
            _ => {}
        }
    }
    Ok(())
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
