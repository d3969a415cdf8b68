//! Confines a request to its caller's tenant, as the operation's [`Scope`] says.
//!
//! To change a row, a caller also needs the rights to whatever contains it: a message that a flow has emitted
//! is part of its run, and runs, state and settings are part of their pack. [`confine`] and `Batch::confine` apply this
//! rule to every operation, through [`check_change_rights`] and [`check_pack`].

use std::fmt::Display;
use std::str::FromStr;

use axum::extract::{FromRequestParts, RawPathParams};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_store::RowId;
use http::Uri;
use http::request::Parts;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::operation::Operation;
use crate::scope::{Caller, Role, Scope};

/// Confines a request to the caller's tenant. Returns the tenant that it concerns, if known.
pub(crate) async fn confine(
    deps: &AdminDeps,
    operation: &Operation,
    caller: &Caller,
    parts: &mut Parts,
) -> Result<Option<TenantName>, ApiError> {
    let path = RawPathParams::from_request_parts(parts, deps).await.map_err(ApiError::invalid)?;
    let row = match operation.scope {
        Scope::Host | Scope::Tenant => return confine_parameter(caller, &path, &mut parts.uri),
        Scope::Pack => {
            let tenant = confine_parameter(caller, &path, &mut parts.uri)?;
            if let Some(pack) = parameter(&path, &parts.uri, "pack")? {
                check_pack(deps, caller, &pack)?;
            }
            return Ok(tenant);
        }
        Scope::Handler => return Ok(caller.tenant.clone()),
        Scope::Destination => {
            let owner = parse_first::<DestinationName>(&path)?.owner();
            if owner != caller.tenant {
                caller.require_host("access destinations other than its own, which are named TENANT.NAME")?;
            }
            return Ok(owner);
        }
        Scope::Event => RowId::Event(parse_first(&path)?),
        Scope::Run => RowId::WorkItem(parse_first(&path)?),
        Scope::Message => RowId::Message(parse_first(&path)?),
    };
    let owner = deps.store.queries().owners(&[row]).await?.pop().flatten();
    if caller.tenant.is_some() && caller.tenant != owner {
        return Err(deps.not_found(row));
    }
    if !operation.only_reads {
        for allowed in check_change_rights(deps, caller, &[row]).await? {
            allowed?;
        }
    }
    Ok(owner)
}

/// Checks that the caller may change the run or pack that each row is a part of. Returns one result for each row.
pub(crate) async fn check_change_rights(
    deps: &AdminDeps,
    caller: &Caller,
    rows: &[RowId],
) -> Result<Vec<Result<(), ApiError>>, ApiError> {
    if caller.is_operator() {
        return Ok(rows.iter().map(|_| Ok(())).collect());
    }
    let owners = deps.store.queries().owners(rows).await?;
    let packs = deps.store.queries().packs_of(rows).await?;
    let mut results = Vec::with_capacity(rows.len());
    for ((row, owner), pack) in rows.iter().zip(owners).zip(packs) {
        results.push(check_change_right(deps, caller, *row, owner.as_ref(), pack.as_ref()));
    }
    Ok(results)
}

/// Checks one row for a caller that is not an operator. `pack` is `None` if no pack has produced the row.
fn check_change_right(
    deps: &AdminDeps,
    caller: &Caller,
    row: RowId,
    owner: Option<&TenantName>,
    pack: Option<&PackName>,
) -> Result<(), ApiError> {
    // The host stores its notifications to the application under reserved tenant names.
    if owner.is_some_and(TenantName::is_reserved) {
        return Err(ApiError::Forbidden(
            "this message is a notification, so changing it needs the role `operate` for all tenants".to_owned(),
        ));
    }
    if let Some(owner) = owner
        && caller.serves_customers()
        && !caller.has_role_in(deps.services()?.resources().tenants(), owner, Role::Send)
    {
        return Err(not_a_customer(owner));
    }
    let Some(pack) = pack else { return Ok(()) };
    // Moving a timer or failing a request steers the run, which an application may not do even to its own runs.
    if matches!(row, RowId::Message(_)) && !caller.has_role(Role::Operate) {
        return Err(ApiError::Forbidden(
            "this message is part of a run, so changing it needs the role `operate`".to_owned(),
        ));
    }
    check_pack(deps, caller, pack)
}

/// Fails if the caller is limited to a tenant that has not been given `pack`. A pack is the operator's code, and
/// reaches the operator's destinations.
pub(crate) fn check_pack(deps: &AdminDeps, caller: &Caller, pack: &PackName) -> Result<(), ApiError> {
    let Some(tenant) = &caller.tenant else { return Ok(()) };
    let services = deps.services()?;
    // A *forward* is a pack that copies webhooks to the operator's destinations. A tenant that was created through the
    // API has one only if its list of packs names it.
    if services.resources().tenants().grants(tenant, pack, services.intake.table.is_forward(pack)) {
        return Ok(());
    }
    caller.require_host(&format!("use pack `{pack}`, which the tenant does not have"))
}

/// Returns the refusal of an application's request about a tenant in the configuration file.
pub(crate) fn not_a_customer(tenant: &TenantName) -> ApiError {
    ApiError::Forbidden(format!(
        "tenant `{tenant}` is in the host's configuration, where the role `application` does not apply. To use it \
         anyway, create the token with `--tenant {tenant}`, or with `--role application,send,connect`"
    ))
}

/// Returns the run `{id}` of a request.
pub(crate) async fn run_in_path(deps: &AdminDeps, parts: &mut Parts) -> Result<WorkItemId, ApiError> {
    parse_first(&RawPathParams::from_request_parts(parts, deps).await.map_err(ApiError::invalid)?)
}

fn parse_first<T: FromStr<Err: Display>>(path: &RawPathParams) -> Result<T, ApiError> {
    path.iter().next().map_or("", |(_, text)| text).parse().map_err(ApiError::invalid)
}

/// Parses the parameter `name` of the path or the query.
fn parameter<T: FromStr<Err: Display>>(path: &RawPathParams, uri: &Uri, name: &str) -> Result<Option<T>, ApiError> {
    let in_path = path.iter().find(|(key, _)| *key == name).map(|(_, text)| text.parse::<T>());
    let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let value = in_path.or_else(|| query.find(|(key, _)| key == name).map(|(_, text)| text.parse()));
    value.transpose().map_err(|error| ApiError::Invalid(format!("parameter `{name}`: {error}")))
}

/// Checks the `tenant` parameter. If there is none, adds the caller's to the query.
fn confine_parameter(caller: &Caller, path: &RawPathParams, uri: &mut Uri) -> Result<Option<TenantName>, ApiError> {
    let requested = parameter(path, uri, "tenant")?;
    let query = uri.query().unwrap_or_default();
    if let (None, Some(own)) = (&requested, &caller.tenant) {
        *uri = format!("{}?tenant={own}&{query}", uri.path()).parse().map_err(ApiError::invalid)?;
    }
    caller.resolve_tenant(requested)
}
