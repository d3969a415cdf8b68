//! Following a run's feed, with an API token or with a short-lived token of that run.
//!
//! A browser must not reach the admin listener, so the intake listener serves [`feed_routes`]. The token is in the
//! query, because an `EventSource` cannot set a header. It is signed with the newest seed key, which is secret and which
//! all hosts have.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router, routing};
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::FeedName;
use forebay_core::model::run_feed::{FeedGrant, FeedToken};
use forebay_platform::listener::Connection;
use forebay_store::{FeedOwner, RowId};
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use serde::Deserialize;
use utoipa::IntoParams;

use super::runs;
use crate::access::{denied, set_security_headers};
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Path, Query, Reply, check_query};
use crate::feed::{FeedRequest, ShowRun, token_expired};
use crate::feed_limits::too_many_readers;
use crate::operation::{Content, JsonContent, Operation, get, post};
use crate::run_access;
use crate::scope::{Caller, Role, Scope};
use crate::waits::Waits;

const LIFETIME_SECS_DEFAULT: u32 = 900;
const LIFETIME_SECS_MAX: u32 = 3_600;
const LAST_EVENT_ID: &str = "last-event-id";

const SHOW_RUN: ShowRun = |deps, caller, id| Box::pin(runs::resource(deps, caller, id));

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/runs/{id}/events", "follow_run", follow)
            .requires(Role::Monitor, Scope::Run)
            .audit_values(&[])
            .admits_starters()
            .response(StatusCode::OK, Content::Events(Box::new(api::FeedEvents::content())))
            .errors(&[codes::TOKEN_EXPIRED, codes::CURSOR_EXPIRED, codes::UNKNOWN_STREAM])
            .summary("Streams a run's changes, emitted values and responses as server-sent events")
            .description(
                "`FeedEvents` has the data of each event. The role `monitor` gets only `run`. The cursor `end`, which is \
                 that of the last event, is answered with `204`.",
            ),
        post("/api/v1/runs/{id}/tokens", "create_run_token", create_token)
            .requires(Role::Monitor, Scope::Run)
            .audit_values(&["expires_in_secs"])
            .admits_starters()
            .only_reads()
            .summary("Creates a short-lived token with which a browser reads the feeds of a run and its descendants")
            .description(
                "The token shows what its creator may see, so it reads only this run if the creator sees its result, but \
                 not those of all its descendants. It cannot be revoked.",
            ),
    ]
}

/// Returns the routes at which browsers read the feeds of runs, for the intake listener.
pub fn feed_routes(deps: AdminDeps) -> Router {
    let feed = routing::get(follow_with_token).options(async || StatusCode::NO_CONTENT);
    let feed = feed.route_layer((map_response(set_security_headers), from_fn_with_state(deps.clone(), check_origin)));
    Router::new().route("/runs/{id}/events", feed).with_state(deps)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Position {
    /// The `id` of the last event that the reader has handled. The header `Last-Event-ID` takes precedence.
    cursor: Option<String>,
    /// Leave out the emitted values, and all streams but this one.
    stream: Option<FeedName>,
}

impl Position {
    /// An `EventSource` connects again with its first URL, so the header is more recent.
    fn cursor<'a>(&'a self, headers: &'a HeaderMap) -> Option<&'a str> {
        let header = headers.get(LAST_EVENT_ID).map(|id| id.to_str().unwrap_or("?"));
        header.into_iter().chain(self.cursor.as_deref()).find(|cursor| !cursor.is_empty())
    }
}

async fn follow(
    State(deps): Deps,
    caller: Caller,
    Extension(waits): Extension<Arc<Waits>>,
    Path(id): Path<WorkItemId>,
    Query(position): Query<Position>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let permit = waits.admit(&caller).map_err(|_| too_many_readers())?;
    // The value is copied, because it would otherwise keep the connection's first buffer alive.
    let bearer = headers.get(header::AUTHORIZATION).and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok());
    let request = FeedRequest {
        owner: find_owner(&deps, id).await?,
        sees_payloads: sees_payloads(&deps, &caller, id).await?,
        credentials: bearer.into_iter().map(|value| (header::AUTHORIZATION, value)).collect(),
        stream: position.stream.clone(),
        show_run: SHOW_RUN,
        _permit: permit,
        deps,
        caller,
    };
    request.respond(position.cursor(&headers)).await
}

async fn create_token(
    State(deps): Deps,
    caller: Caller,
    Path(id): Path<WorkItemId>,
    JsonBody(request): JsonBody<api::RunTokenRequest>,
) -> Reply<api::RunToken> {
    let lifetime_secs = request.expires_in_secs.unwrap_or(LIFETIME_SECS_DEFAULT);
    if !(1..=LIFETIME_SECS_MAX).contains(&lifetime_secs) {
        return Err(ApiError::Invalid(format!("`expires_in_secs` must be from 1 to {LIFETIME_SECS_MAX}")));
    }
    let expires_at = deps.env.now() + Duration::from_secs(lifetime_secs.into());
    let run = find_owner(&deps, id).await?.run;
    let sees_payloads = sees_payloads(&deps, &caller, id).await?;
    let sees_family = caller.has_role(Role::Read) || run_access::follows_family(&deps, &caller, id).await?;
    let grant = FeedGrant {
        run,
        expires_at: caller.expires_at.map_or(expires_at, |own| own.min(expires_at)),
        sees_payloads,
        is_limited: caller.tenant.is_some(),
        is_run_only: sees_payloads && !sees_family,
    };
    let token = grant.sign(&signing_key(&deps).await?).to_string();
    let url = format!("{}/runs/{}/events?token={token}", deps.services()?.intake.base(), grant.run);
    Ok(Json(api::RunToken { token, url, expires_at: grant.expires_at }))
}

#[derive(Deserialize)]
struct TokenParameter {
    #[serde(default)]
    token: String,
}

async fn follow_with_token(
    State(deps): Deps,
    Extension(connection): Extension<Arc<Connection>>,
    Path(id): Path<WorkItemId>,
    Query(TokenParameter { token }): Query<TokenParameter>,
    Query(position): Query<Position>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let key = signing_key(&deps).await.map_err(|_| ApiError::NotServing)?;
    let Some(grant) = token.parse::<FeedToken>().ok().and_then(|token| token.verify(&key)) else {
        let message = "the parameter `token` is missing or invalid: get one from `POST /api/v1/runs/{id}/tokens`";
        return Err(denied(ApiError::new(codes::UNAUTHORIZED, message)));
    };
    if grant.expires_at <= deps.env.now() {
        return Err(denied(token_expired()));
    }
    check_query(&uri, |name| name == "token" || Position::into_params(|| None).iter().any(|known| known.name == name))?;
    let feeds = Arc::clone(&deps.services()?.feeds);
    let slot = feeds.read_slot(None).await;
    let owner = find_owner(&deps, id).await?;
    drop(slot);
    if grant.is_run_only && owner.run != grant.run {
        let message =
            format!("the token reads only {}: its creator may not read all of that run's descendants", grant.run);
        return Err(denied(ApiError::Forbidden(message)));
    }
    if !owner.is_within(grant.run) {
        return Err(denied(ApiError::Forbidden(format!("the token reads only {} and its descendants", grant.run))));
    }
    deps.check_enabled(&owner.tenant)?;
    connection.authenticate(&owner.tenant);
    let caller = Caller {
        name: grant.run.to_string(),
        roles: vec![if grant.sees_payloads { Role::Read } else { Role::Monitor }],
        expires_at: Some(grant.expires_at),
        tenant: grant.is_limited.then(|| owner.tenant.clone()),
    };
    let request = FeedRequest {
        _permit: feeds.admit_browser(&owner.tenant).map_err(denied)?,
        credentials: HeaderMap::new(),
        sees_payloads: grant.sees_payloads,
        stream: position.stream.clone(),
        show_run: SHOW_RUN,
        deps,
        owner,
        caller,
    };
    request.respond(position.cursor(&headers)).await
}

/// Middleware that refuses the pages of origins that are not allowed. Any page may read its response, and so learn why.
async fn check_origin(State(deps): Deps, request: Request, next: Next) -> Response {
    let origin = request.headers().get(header::ORIGIN).cloned();
    let is_allowed =
        deps.services().map(|services| origin.iter().all(|origin| services.feeds.allows_origin(origin.as_bytes())));
    let mut response = match is_allowed {
        Ok(true) => ApiError::hide_store_details(next.run(request).await),
        Ok(false) => denied(ApiError::Forbidden("the page's origin is not in `intake.allowed_origins`".to_owned()))
            .into_response(),
        Err(error) => error.into_response(),
    };
    let headers = response.headers_mut();
    headers.insert(header::VARY, HeaderValue::from_static("origin"));
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(LAST_EVENT_ID));
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("retry-after"));
    }
    response
}

async fn find_owner(deps: &AdminDeps, id: WorkItemId) -> Result<FeedOwner, ApiError> {
    deps.store.run_feeds().owner(id).await?.ok_or_else(|| deps.not_found(RowId::WorkItem(id)))
}

/// Returns `true` if `caller` may see what the flow of the run `id` gives out, as it may see its result.
async fn sees_payloads(deps: &AdminDeps, caller: &Caller, id: WorkItemId) -> Result<bool, ApiError> {
    Ok(caller.has_role(Role::Read) || run_access::follows(deps, caller, id).await?)
}

async fn signing_key(deps: &AdminDeps) -> Result<[u8; 32], ApiError> {
    let services = deps.services()?;
    let resources = services.resources();
    Ok(resources.seed_key(resources.tenants().seed_key()).await?)
}
