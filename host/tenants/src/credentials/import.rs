//! Imports a grant that an operator has obtained elsewhere with an app's client. No connect flows try it.

use forebay_api::{ConnectionGrant, CredentialSpec, OAuth2Spec};
use serde_json::Value;

use super::app_spec::{AppKeys, AppSpec};
use super::oauth::{self, Caller, Tokens};
use super::refresh::Session;
use super::render::render;
use super::revealed::{Revealed, refused};
use super::template::{self, CALLBACK_PREFIX, Variables};
use super::variables::{MissingVariable, callback_variables, check_variables, with_variables};
use super::{CredentialId, Credentials, Document, NewGrant, invalid};
use crate::entry::Entry;
use crate::{TenantError, random_token};

impl Credentials {
    /// Stores `given`, and returns the credential that has got it.
    pub(super) async fn import(&self, id: &CredentialId, given: &ConnectionGrant) -> Result<CredentialId, TenantError> {
        let Some(tenant) = &id.tenant else {
            return Err(invalid("a connection belongs to a tenant, and cannot be shared"));
        };
        self.resources.sync().await?;
        let old = self.replaced_connection(id, self.resources.get(&id.key()).as_deref())?;
        let (AppSpec::Consent(client), _) = self.app(id.name.as_str())? else {
            return Err(invalid("the app is a form: set `fields`"));
        };
        let app = AppKeys::from(&*client);
        let mut grant = self.given_grant(&client, given)?;
        if given.account.is_none() && client.check.is_some() {
            // Asking may use up the refresh token, so whatever can fail without that comes first.
            self.resources.tenants().get(tenant).ok_or_else(|| TenantError::NotFound(format!("tenant `{tenant}`")))?;
            old.check_idle().map_err(refused)?;
            self.expect_grant(id, app, &old, &grant.variables, grant.same_account)?;
            self.ask_provider(self.caller(&id.key(), &old), id, &client, &mut grant).await?;
        } else if client.account.is_some() && grant.revealed.account.is_none() {
            return Err(invalid("set `account`, because the app's connections have one"));
        } else if client.api_url.is_some() && grant.revealed.api_url.is_none() && given.access_token.is_some() {
            // Without an access token, the first refresh reveals the URL before anything is sent.
            return Err(invalid("set `api_url`, because the app's connections have one"));
        }
        let build = |id: &CredentialId, entry: Option<&Entry>| {
            self.with_grant(&id.key(), app, self.replaced_connection(id, entry)?, grant.clone()).map_err(refused)
        };
        Ok(self.store_document(id, build, refused).await?.credential)
    }

    fn replaced_connection(&self, id: &CredentialId, entry: Option<&Entry>) -> Result<Document, TenantError> {
        let old = entry.map(|entry| self.keyring.open_replaced::<Document>(entry)).transpose()?.flatten();
        let old = old.unwrap_or_else(Document::connection);
        if !old.is_connection() {
            return Err(TenantError::Conflict(format!("the tenant has a credential `{}`: delete it first", id.name)));
        }
        Ok(old)
    }

    /// Returns the grant as far as it is known without the provider.
    fn given_grant(&self, client: &OAuth2Spec, given: &ConnectionGrant) -> Result<NewGrant, TenantError> {
        let variables = imported_variables(client, &given.variables)?;
        let fixed = |text: &Option<String>| template::expand(text.as_ref()?, &variables, &Value::Null).ok();
        let revealed = Revealed {
            account: given.account.clone().or_else(|| fixed(&client.account)),
            api_url: given.api_url.clone().or_else(|| fixed(&client.api_url)),
            label: fixed(&client.label),
        };
        let mut session = Session {
            id: random_token(&self.env),
            refresh_token: given.refresh_token.clone().filter(|token| !token.is_empty()),
            // An installation's ID takes the place of a refresh token.
            installation: if client.installation_token_url.is_some() { revealed.account.clone() } else { None },
            ..Session::default()
        };
        if let Some(access) = given.access_token.clone() {
            // This only checks that the token can be put into a request.
            render(&CredentialSpec::Oauth2(client.clone()), Some(&access), &variables)?;
            let tokens = Tokens {
                access,
                refresh: None,
                lifetime: None,
                refresh_lifetime: None,
                response: Value::Null,
                account: None,
            };
            session = self.next_session(session, Ok(tokens), self.env.now());
        } else if !session.can_refresh(client) {
            return Err(invalid("set `refresh_token` or `access_token`"));
        }
        Ok(NewGrant { session, variables, fields: Variables::new(), revealed, same_account: given.same_account })
    }

    /// Completes `grant` with the response to the app's check. It is refreshed first if it has no access token.
    async fn ask_provider(
        &self,
        caller: Caller<'_>,
        id: &CredentialId,
        client: &OAuth2Spec,
        grant: &mut NewGrant,
    ) -> Result<(), TenantError> {
        let failed = |error: String| TenantError::Conflict(format!("the grant's account is unknown: {error}"));
        let client = with_variables(client.clone(), &grant.variables)
            .map_err(|MissingVariable { name }| invalid(format!("`variables` needs `{name}`")))?;
        let _permit = self.permits.acquire(id.tenant.as_ref(), 1).await;
        let mut response = Value::Null;
        if grant.session.access_token.is_none()
            && let Some(refresh) = grant.session.grant(&client)
        {
            let requested_at = self.env.now();
            let tokens = oauth::exchange(caller, &client, refresh).await.map_err(|error| failed(error.to_string()))?;
            response = tokens.response.clone();
            grant.session = self.next_session(grant.session.clone(), Ok(tokens), requested_at);
        }
        let mut document = Document::with_tokens(&client, &grant.session, &grant.variables);
        document.revealed = grant.revealed.clone();
        let checked = self.check(caller, id, (&client).into(), &document, &response).await;
        let checked = checked.map_err(|error| failed(error.to_string()))?;
        let api_url = grant.revealed.api_url.take();
        let template = if api_url.is_none() { client.api_url.as_deref() } else { None };
        let app = AppKeys { api_url: template, ..(&client).into() };
        let revealed = Revealed::from_responses(app, &grant.variables, &[&checked, &response]).map_err(refused)?;
        grant.revealed = Revealed { api_url: api_url.or(revealed.api_url), ..revealed };
        Ok(())
    }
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
