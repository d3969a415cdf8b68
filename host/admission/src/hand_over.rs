//! The task that hands over parked events once a tenant can take them, and reports those that pile up.
//!
//! *Handing over* admits a [parked](forebay_core::model::parking) event for its tenant.
//!
//! Many changes can make that possible: a new connection, a tenant's state, packs or quota, and a pack's activation.
//! Instead of following them all, every host polls the accounts that have parked events. If there are none, a pass is
//! one empty read.
//!
//! Parked events are bounded for each account (`ACCOUNT_MAX`). For unknown accounts, that bound shrinks once those of
//! an app are `CROWDED`. Each pass reports what is near or at a bound as a finding.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_core::health::{Finding, Severity};
use forebay_core::model::names::CredentialName;
use forebay_core::model::parking::{ACCOUNT_MAX, Amount, CROWDED, Room, unknown_share};
use forebay_platform::env;
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_store::{PAGE_ROWS_MAX, PageRequest, ParkedAccount, StoreError};
use metrics::gauge;
use tokio_util::sync::CancellationToken;

use super::apps::{Apps, CHECK, REMEDY, TenantRoute};
use super::metrics::{PARKED_BYTES, PARKED_EVENTS};

const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two pages of accounts, which bounds what a flood of unknown ones costs.
const PAGE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of pages that one account hands over in a pass. That covers all that it can have parked.
const PAGES_PER_ACCOUNT_MAX: usize = 64;

/// Runs until `stop` is cancelled.
pub(super) async fn run(apps: Apps, stop: CancellationToken) {
    let passes = async {
        let log = RateLimitedLog::default();
        let mut reported = BTreeSet::new();
        loop {
            if let Err(error) = pass(&apps, &mut reported).await
                && log.should_log(apps.env.clock.monotonic())
            {
                tracing::warn!(%error, "failed to read the parked events; will retry");
            }
            // This waits longer while the store is quiet.
            apps.store.pause(PASS_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(passes).await;
}

/// Hands over what it can, and updates the gauges and findings. `reported` holds the apps that have gauges.
pub(super) async fn pass(apps: &Apps, reported: &mut BTreeSet<CredentialName>) -> Result<(), StoreError> {
    let totals = apps.store.parked().apps().await?;
    // An app whose events are all gone is missing from `totals`, but its gauges must still return to zero.
    reported.extend(totals.keys().cloned());
    for app in &*reported {
        let Amount { events, bytes } = totals.get(app).copied().unwrap_or_default();
        gauge!(PARKED_EVENTS, "app" => app.to_string()).set(events as f64);
        gauge!(PARKED_BYTES, "app" => app.to_string()).set(bytes as f64);
    }
    let mut findings = Vec::new();
    if totals.is_empty() {
        apps.connected.lock().clear();
        apps.full_tenants.lock().clear();
    } else {
        findings = visit_accounts(apps, &totals).await?;
    }
    for (app, total) in &totals {
        findings.extend(check_app(app, total.saturating_sub(apps.connected_amount(app))));
    }
    let previous = std::mem::replace(&mut *apps.findings.lock(), findings.clone());
    for finding in findings.iter().filter(|finding| !previous.contains(finding)) {
        tracing::warn!(check = CHECK, "{finding}");
    }
    Ok(())
}

/// Hands over the events of each account that has a recipient, and returns the problems of the others.
async fn visit_accounts(apps: &Apps, totals: &BTreeMap<CredentialName, Amount>) -> Result<Vec<Finding>, StoreError> {
    // Another host may have connected an account, so the cached owners are refreshed first.
    apps.sync().await?;
    let mut crowded = BTreeMap::new();
    let mut connected = BTreeMap::<CredentialName, Amount>::new();
    let mut by_tenant = BTreeMap::<TenantRoute, (usize, Amount)>::new();
    let mut failure = None;
    let mut after = None;
    loop {
        let page = apps.store.parked().list(0, PageRequest { after, limit: PAGE_ROWS_MAX }).await?;
        for parked in page.items {
            // One account's failure must not delay the others.
            if let Err(error) = drain(apps, &parked).await {
                failure = Some(Finding::failure(CHECK, format!("failed to hand over parked events: {error}")));
            }
            if let Some(tenant) = apps.owner(&parked.app, &parked.account) {
                let (accounts, amount) =
                    by_tenant.entry((parked.app.clone(), parked.route.clone(), tenant)).or_default();
                *accounts += 1;
                *amount += parked.amount;
                *connected.entry(parked.app.clone()).or_default() += parked.amount;
            }
            if let Some(severity) = severity(parked.amount, ACCOUNT_MAX) {
                *crowded.entry((parked.app, severity)).or_insert(0_usize) += 1;
            }
        }
        after = page.next;
        if after.is_none() {
            break;
        }
        env::sleep(PAGE_INTERVAL).await;
    }
    *apps.connected.lock() = connected;
    // The store itself bounds a single account, and does so without delay.
    by_tenant.retain(|(app, ..), (accounts, amount)| {
        *accounts > 1 && Room::for_connected(*amount, totals.get(app).copied().unwrap_or_default()) == Room::Refuse
    });
    *apps.full_tenants.lock() = by_tenant.into_keys().collect();
    let mut findings = Vec::new();
    for ((app, severity), count) in crowded {
        findings.push(crowded_accounts(&app, severity, count));
    }
    findings.extend(failure);
    Ok(findings)
}

/// Reports that `count` accounts of `app` are near their bound of parked events, or at it if `severity` is a failure.
fn crowded_accounts(app: &CredentialName, severity: Severity, count: usize) -> Finding {
    let state = if severity == Severity::Failure {
        "at their bound, which can drop or refuse more"
    } else {
        "near their bound"
    };
    let detail = format!("the parked events of {count} of the accounts of app `{app}` are {state}");
    Finding::new(CHECK, severity, detail).with_remedy(REMEDY)
}

/// Hands over the parked events of one account page by page, if its tenant can take them.
async fn drain(apps: &Apps, parked: &ParkedAccount) -> Result<(), StoreError> {
    // The account's events on all routes that the pack has for this app go together, to keep their order.
    let Some(routes) = apps.check_parked(parked).ok().and_then(|entry| apps.pack_routes(&entry)) else { return Ok(()) };
    for _ in 0..PAGES_PER_ACCOUNT_MAX {
        let page = apps.hand_over(&routes, &parked.account).await?;
        if page.is_complete || page.events == 0 {
            break;
        }
    }
    Ok(())
}

/// Reports that the `unknown` accounts of `app` have parked so much that their share has shrunk, or is about to.
fn check_app(app: &CredentialName, unknown: Amount) -> Option<Finding> {
    let severity = severity(unknown, CROWDED)?;
    let state = if severity == Severity::Failure {
        format!("can park only {} events each", unknown_share(unknown).events)
    } else {
        "are near the bound at which their share shrinks".to_owned()
    };
    let detail = format!("the accounts that no tenant has connected to app `{app}` {state}");
    Some(Finding::new(CHECK, severity, detail).with_remedy(REMEDY))
}

fn severity(amount: Amount, bound: Amount) -> Option<Severity> {
    if amount.reaches(bound) {
        Some(Severity::Failure)
    } else if amount.approaches(bound) {
        Some(Severity::Warning)
    } else {
        None
    }
}
