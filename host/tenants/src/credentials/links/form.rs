//! Receives the fields of a form, with which a customer connects a tenant to a provider by entering a key.
//!
//! They arrive in two ways. [`Credentials::show_form`] shows the host's own page to a browser that has opened a link,
//! and accepts what it posts. [`Credentials::connect`] takes fields that the application has collected and sent to the
//! admin API. Both try the key at the provider, and then store it as the connection's *grant*.
//!
//! A stored grant is still pending while the `on_connect` flows of the tenant's packs run with it, because they can
//! refuse it.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;
use forebay_api::{ConnectionGrant, FieldKind, FormField, FormSpec};
use http::{Response, StatusCode};

use super::attempts::{Channel, Verdict};
use super::pages::{self, escape};
use super::visits::Visit;
use super::{Link, LinkError, Linked, Provider};
use crate::TenantError;
use crate::credentials::app_spec::{AppSpec, proof_url};
use crate::credentials::forms::FormError;
use crate::credentials::phases::Progress;
use crate::credentials::revealed::refused;
use crate::credentials::{CredentialId, Credentials};

type Fields = BTreeMap<String, String>;

/// Converts the failure of a form for the application that has sent its fields.
fn not_connected(error: LinkError) -> TenantError {
    let reason = error.code();
    let error = match error {
        LinkError::Form(FormError::InvalidField(error)) => error,
        LinkError::Form(FormError::KeyRejected(detail)) => {
            TenantError::Invalid(format!("the provider has rejected the key ({detail}): ask the customer for another"))
        }
        error => {
            let detail = error.detail().unwrap_or_else(|| error.to_string());
            TenantError::Conflict(format!("the key was not kept ({reason}): {detail}"))
        }
    };
    TenantError::NotConnected { reason, error: Box::new(error) }
}

impl Credentials {
    /// Connects a tenant with the fields that the application has collected itself.
    pub(in crate::credentials) async fn connect(
        &self,
        id: &CredentialId,
        grant: &ConnectionGrant,
    ) -> Result<CredentialId, TenantError> {
        // The other keys of the request are for importing OAuth2 tokens that were obtained elsewhere.
        let ConnectionGrant {
            refresh_token: None,
            access_token: None,
            account: None,
            api_url: None,
            variables,
            fields,
            same_account,
        } = grant
        else {
            return Err(TenantError::Invalid("`fields` cannot be combined with other keys".to_owned()));
        };
        let tenant = match &id.tenant {
            Some(tenant) if variables.is_empty() => tenant,
            _ => return Err(TenantError::Invalid("`fields` need a tenant, and no `variables`".to_owned())),
        };
        self.connectable_tenant(tenant)?;
        let target = self.target(id, self.resources.get(&id.key()).as_deref())?;
        let AppSpec::Form(form) = &target.app else {
            return Err(TenantError::Conflict(format!("app `{}` has no form: create a link instead", id.name)));
        };
        self.require_check(id, form)?;
        self.is_same_account(&id.key(), target.app.keys(), &target.document, variables, *same_account).map_err(
            |refusal| TenantError::NotConnected { reason: <&str>::from(&refusal), error: Box::new(refused(refusal)) },
        )?;
        let result = self.submit_fields(id, &target.provider, fields, *same_account, Channel::Api).await;
        pages::report(id, &result);
        result.map(|linked| linked.stored.credential).map_err(not_connected)
    }

    /// Counts an attempt, tries the fields at the provider, and stores them if it accepts them.
    async fn submit_fields(
        &self,
        id: &CredentialId,
        provider: &Provider,
        fields: &Fields,
        same_account: Option<bool>,
        channel: Channel,
    ) -> Result<Linked, LinkError> {
        let form = self.current_form(id, provider)?;
        self.take_attempt(id, channel).await?;
        let result = match self.try_fields(id, &form, fields, same_account).await {
            Ok(Ok(grant)) => self.store_grant(id, provider, grant).await,
            Ok(Err(refusal)) => Err(LinkError::Refused(refusal)),
            Err(error) => Err(error.into()),
        };
        let verdict = match &result {
            // Invalid fields never reached the provider.
            Err(LinkError::Form(FormError::InvalidField(_))) => Verdict::Returned,
            // Without a check, only flows that have not ended can tell whether the key works.
            Ok(Linked { progress: Progress::Pending, .. }) if proof_url(&form).is_none() => Verdict::Counted,
            Ok(_) => Verdict::Returned,
            Err(_) => Verdict::Counted,
        };
        self.end_attempt(id, channel, verdict).await;
        result
    }

    /// Returns the app's form. Fails if the tenant or the app has changed since `provider` was recorded, or if neither
    /// a check nor a flow would try the key any more.
    fn current_form(&self, id: &CredentialId, provider: &Provider) -> Result<Box<FormSpec>, LinkError> {
        match self.current_target(id, provider, self.resources.get(&id.key()).as_deref())?.app {
            AppSpec::Form(form) if self.require_check(id, &form).is_ok() => Ok(form),
            AppSpec::Form(_) | AppSpec::Consent(_) => Err(LinkError::AppChanged),
        }
    }

    /// Shows the form of a link that this browser has opened.
    pub(super) fn show_form(&self, id: &CredentialId, link: &Link) -> Result<Response<Bytes>, LinkError> {
        let form = self.current_form(id, &link.provider)?;
        Ok(page(id, &form, link, &link.variables, None))
    }

    /// Accepts that form.
    pub(super) async fn submit_form(&self, link: &Link, visit: &Visit) -> Result<Response<Bytes>, LinkError> {
        let id = &visit.id;
        let form = self.current_form(id, &link.provider)?;
        let (link, pending) = self.take_link(visit).await?;
        let mut fields: Fields = form_urlencoded::parse(&visit.body).into_owned().collect();
        // The fields that the application has fixed in the link override what the browser has sent.
        fields.extend(link.variables.clone());
        let result = self.submit_fields(id, &link.provider, &fields, link.same_account, Channel::Link).await;
        self.settle_link(visit, &result).await;
        Ok(match &result {
            Err(error) if link.allows_retry(&result) => page(id, &form, &link, &fields, Some(error)),
            _ => pages::conclude(id, &link, &pending, &result),
        })
    }
}

/// Returns the form, with those of the `entered` values that are no secrets.
fn page(
    id: &CredentialId,
    form: &FormSpec,
    link: &Link,
    entered: &Fields,
    error: Option<&LinkError>,
) -> Response<Bytes> {
    let mut response = pages::start();
    let mut body = String::new();
    if let Some(error) = error {
        response = response.status(StatusCode::UNPROCESSABLE_ENTITY).header("forebay-error", error.code());
        _ = write!(body, r#"<p role="alert">{}</p>"#, escape(&error.to_string()));
    }
    body.push_str(r#"<form method="post" autocomplete="off" spellcheck="false" autocapitalize="none">"#);
    for FormField { name, kind, label, help } in &form.fields {
        _ = write!(body, r#"<p><label for="{name}">{}</label>"#, escape(label.as_ref().unwrap_or(name)));
        let attributes = format!(r#"id="{name}" name="{name}" aria-describedby="{name}-help" required"#);
        _ = match kind {
            // Otherwise a browser fills in the customer's password for the application.
            FieldKind::Secret => write!(body, r#"<input type="password" autocomplete="one-time-code" {attributes}>"#),
            FieldKind::Pem => write!(body, r#"<textarea rows="6" {attributes}></textarea>"#),
            FieldKind::Text | FieldKind::Subdomain => {
                let value = escape(entered.get(name).map_or("", String::as_str));
                let fixed = if link.variables.contains_key(name) { " readonly" } else { "" };
                write!(body, r#"<input value="{value}" {attributes}{fixed}>"#)
            }
        };
        _ = write!(body, r#"<small id="{name}-help">{}</small></p>"#, escape(help.as_deref().unwrap_or_default()));
    }
    body.push_str("<button>Connect</button></form>");
    pages::html(response, &format!("Connect {}", escape(form.title.as_deref().unwrap_or(id.name.as_str()))), &body)
}
