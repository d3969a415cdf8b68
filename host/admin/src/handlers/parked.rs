//! Listing and discarding parked events.
//!
//! [Parked events](forebay_core::model::parking) may belong to any tenant or to none, so only admins of all tenants see
//! them.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::CredentialName;
use forebay_store::ParkedEvent;
use serde::Deserialize;
use utoipa::IntoParams;

use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, Page, Paged, Query, Reply};
use crate::operation::{Operation, delete, get};

/// Maximum number of pages that one request discards.
const DISCARD_PAGES_MAX: usize = 16;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/parked", "list_parked_accounts", list_accounts)
            .summary("Lists the accounts that have parked events, oldest first")
            .description("An event on the route of an app is parked if no tenant can take it yet."),
        get("/api/v1/parked/events", "list_parked_events", list_events)
            .audit_values(&["app"])
            .large()
            .summary("Lists the parked events of an account, oldest first"),
        delete("/api/v1/parked/events", "discard_parked_events", discard)
            .audit_values(&["app", "all_unknown"])
            .summary("Deletes parked events, which then never run")
            .errors(&[codes::UNPROCESSABLE]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Omit the accounts that have fewer events.
    min_events: Option<u32>,
}

async fn list_accounts(
    State(deps): Deps,
    Query(Filter { min_events }): Query<Filter>,
    Query(page): Query<Page<u64>>,
) -> Result<Paged<api::ParkedAccount>, ApiError> {
    let services = deps.synced_services().await?;
    let page = deps.store.parked().list(min_events.unwrap_or(0).into(), page.into()).await?;
    let items = page.items.into_iter().map(|parked| services.intake.apps.describe(parked)).collect();
    Ok(Paged(api::List { items, next: page.next.map(|id| id.to_string()) }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Account {
    /// App name.
    app: CredentialName,
    /// The account. Omit it for the events that name none.
    #[serde(default)]
    account: String,
}

async fn list_events(
    State(deps): Deps,
    Query(Account { app, account }): Query<Account>,
    Query(page): Query<Page<i64>>,
) -> Result<Paged<api::ParkedEvent>, ApiError> {
    // An account's events are parked separately for each route, so its routes are looked up first.
    let parked = deps.store.parked().accounts(&app, &[&account]).await?;
    let routes = Vec::from_iter(parked.into_iter().map(|parked| parked.route));
    let page = deps.store.parked().events(&app, &account, &routes, page.into()).await?;
    let items = page.items.into_iter().map(describe_event).collect();
    Ok(Paged(api::List { items, next: page.next.map(|ordinal| ordinal.to_string()) }))
}

fn describe_event(event: ParkedEvent) -> api::ParkedEvent {
    let ParkedEvent { route, received_at, dedup_key, anomalies, headers, body, .. } = event;
    api::ParkedEvent {
        route,
        received_at,
        dedup_key,
        anomalies: anomalies.iter().collect(),
        headers: headers.into_iter().map(Into::into).collect(),
        body: api::Body::from_bytes(&body),
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Selection {
    /// Instead of one account's events, select all that arrived while no tenant had connected their account.
    #[serde(default)]
    all_unknown: bool,
}

async fn discard(
    State(deps): Deps,
    Query(Account { app, account }): Query<Account>,
    Query(Selection { all_unknown }): Query<Selection>,
) -> Reply<api::DiscardedEvents> {
    if all_unknown && !account.is_empty() {
        return Err(ApiError::Unprocessable("pass either `account` or `all_unknown`".to_owned()));
    }
    let account = (!all_unknown).then_some(account);
    let mut result = api::DiscardedEvents { discarded: 0, more: true };
    for _ in 0..DISCARD_PAGES_MAX {
        let discarded = deps.store.parked().discard(&app, account.as_deref()).await?;
        result.discarded += discarded as u64;
        result.more = discarded > 0;
        if !result.more {
            break;
        }
    }
    Ok(Json(result))
}
