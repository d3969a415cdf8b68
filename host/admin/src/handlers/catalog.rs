//! Operations that describe the API itself: the OpenAPI document, and `whoami`, from which the console learns which
//! pages and buttons to show for a token.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use forebay_api as api;
use http::StatusCode;

use super::applicable::Subject;
use crate::extract::{Deps, Query, Reply};
use crate::openapi;
use crate::operation::{Content, Operation, get};
use crate::scope::{Caller, Role};

pub(super) type Operations = Extension<Arc<[Arc<Operation>]>>;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/openapi.json", "openapi", document)
            .any_token()
            .summary("Returns this OpenAPI document")
            .response(StatusCode::OK, Content::any_object("ApiDescription", "An OpenAPI 3.1 document.")),
        get("/api/v1/whoami", "whoami", whoami)
            .any_token()
            .summary("Describes the caller and lists the operations that it may use"),
    ]
}

async fn document(Extension(operations): Operations) -> Response {
    Json(openapi::document(&operations)).into_response()
}

async fn whoami(
    State(deps): Deps,
    Extension(operations): Operations,
    caller: Caller,
    Query(subject): Query<Subject>,
) -> Reply<api::Identity> {
    let mut allowed = allowed_operations(&operations, &caller);
    let mut excluded_tenants = Vec::new();
    let mut excluded_operations = Vec::new();
    // Without `monitor`, the tenants of the configuration are in none of the caller's lists.
    if caller.serves_customers() && caller.has_role(Role::Monitor) {
        excluded_tenants = deps.services()?.resources().tenants().configured();
        let remaining = allowed_operations(&operations, &caller.outside_customers());
        excluded_operations.extend(allowed.iter().filter(|name| !remaining.contains(name)).cloned());
    }
    let refused = subject.refusals(&deps, &caller, &allowed).await?;
    subject.narrow(&deps, &caller, &mut allowed).await?;
    Ok(Json(api::Identity {
        operations: allowed,
        refused,
        excluded_tenants,
        excluded_operations,
        roles: caller.roles,
        tenant: caller.tenant,
        expires_at: caller.expires_at,
        name: caller.name,
    }))
}

fn allowed_operations(operations: &[Arc<Operation>], caller: &Caller) -> Vec<String> {
    let mut allowed = Vec::new();
    for operation in operations.iter().filter(|operation| operation.check(caller).is_ok()) {
        allowed.push(operation.id.to_owned());
        // These are the parameters that need more rights than their operation. They are listed as `OPERATION.OPTION`.
        for option in operation.options.iter().filter(|option| option.allows(caller)) {
            allowed.push(format!("{}.{}", operation.id, option.name));
        }
    }
    allowed
}
