//! A log of recently rejected requests, for diagnosing a misconfigured route or provider.
//!
//! Invariants:
//! - The log is in memory, because unauthenticated clients must not be able to cause database writes.
//! - Each route and reason has its own entries, so a flood of one kind does not hide another.
//! - Entries contain no header values, query strings or bodies.

mod cause;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forebay_api as api;
use forebay_core::model::names::{RouteName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use http::request::Parts;
use parking_lot::Mutex;

use super::response::Rejection;
use super::routes::{RouteEntry, RouteTable};

/// Maximum combinations of route and reason. The least recently seen one is dropped.
const GROUPS_MAX: usize = 1_024;
/// Maximum groups for routes that do not exist. A client can invent any number of those, which must not displace others.
const UNKNOWN_GROUPS_MAX: usize = 64;
/// Entries retained per route and reason.
const ENTRIES_PER_GROUP_MAX: usize = 5;
/// Minimum time between a group's entries. Requests in between are only counted.
const ENTRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum header names per entry.
const HEADER_NAMES_MAX: usize = 40;
/// Longer header names are omitted.
const HEADER_NAME_BYTES_MAX: usize = 64;

/// This host's recent rejections. Clones share state.
#[derive(Clone, Default)]
pub struct RejectionLog {
    /// Each group's entries, newest first.
    groups: Arc<Mutex<BTreeMap<GroupKey, VecDeque<api::Rejection>>>>,
}

/// What the rejections of a group have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    /// Whether the path names a route that does not exist. This comes first, so that such groups are adjacent.
    is_unknown: bool,
    /// `None` for the route of an app, which all tenants share, and for a path that names no route.
    tenant: Option<TenantName>,
    /// All paths that name no route share `None`. They may contain a token, so nothing of them is kept.
    route: Option<RouteName>,
    /// A tenant's name can be used again after it has been erased (deleted with all its data), but its ID cannot.
    tenant_id: Option<u64>,
    reason: &'static str,
}

impl RejectionLog {
    /// Returns up to `limit` matching entries, most recent first.
    pub fn list(&self, tenant: Option<&TenantName>, route: Option<&RouteName>, limit: usize) -> Vec<api::Rejection> {
        let matches = |entry: &&api::Rejection| {
            tenant.is_none_or(|name| entry.tenant.as_ref() == Some(name))
                && route.is_none_or(|name| entry.route.as_ref() == Some(name))
        };
        let groups = self.groups.lock();
        let mut entries: Vec<_> = groups.values().flatten().filter(matches).collect();
        entries.sort_by_key(|entry| Reverse(entry.last_at));
        entries.into_iter().take(limit).cloned().collect()
    }

    /// Drops the entries of erased tenants, so that a new tenant of the same name does not see them.
    pub fn forget_erased(&self, tenants: &TenantDirectory) {
        self.groups.lock().retain(|key, _| {
            let current = key.tenant.as_ref().and_then(|name| tenants.get(name));
            current.map(|tenant| tenant.id) == key.tenant_id
        });
    }

    /// Adds an entry for a rejected request, or only counts it if its group has a recent one.
    pub(super) fn record(&self, rejection: Rejection, request: &Parts, routes: &RouteTable, now: Timestamp) {
        let entry = intended_route(routes, request.uri.path());
        let unknown = if entry.is_none() { cause::names_in(request.uri.path()) } else { None };
        let is_unknown = unknown.is_some();
        let (tenant, route) = match &entry {
            Some(entry) => (entry.tenant.clone(), Some(entry.route.path.clone())),
            None => unknown.unzip(),
        };
        let tenant_id = tenant.as_ref().and_then(|tenant| routes.tenant_id(tenant));
        let reason = rejection.reason();
        let key = GroupKey { is_unknown, tenant: tenant.clone(), route: route.clone(), tenant_id, reason };
        let mut groups = self.groups.lock();
        if !groups.contains_key(&key) {
            let known = groups.iter().take_while(|(key, _)| !key.is_unknown);
            let unknown = groups.iter().rev().take_while(|(key, _)| key.is_unknown);
            let displaced = if is_unknown {
                stalest_if_full(unknown, UNKNOWN_GROUPS_MAX)
            } else {
                stalest_if_full(known, GROUPS_MAX)
            };
            if let Some(displaced) = displaced {
                groups.remove(&displaced);
            }
        }
        let group = groups.entry(key).or_default();
        if let Some(latest) = group.front_mut().filter(|latest| now.since(latest.at) < ENTRY_INTERVAL) {
            latest.count += 1;
            latest.last_at = now;
            return;
        }
        let names = request.headers.keys().filter(|name| name.as_str().len() <= HEADER_NAME_BYTES_MAX);
        let header_names: Vec<_> = names.take(HEADER_NAMES_MAX).map(ToString::to_string).collect();
        group.truncate(ENTRIES_PER_GROUP_MAX - 1);
        group.push_front(api::Rejection {
            at: now,
            last_at: now,
            count: 1,
            tenant,
            route,
            status: rejection.status().as_u16(),
            reason: rejection.reason().to_owned(),
            likely_cause: match entry {
                Some(entry) => cause::for_route(rejection, &entry, &header_names),
                None => cause::without_route(rejection, request.uri.path()),
            },
            header_names,
        });
    }
}

/// Returns the least recently seen of `groups`, if there are `max` of them.
fn stalest_if_full<'g>(
    groups: impl Iterator<Item = (&'g GroupKey, &'g VecDeque<api::Rejection>)> + Clone,
    max: usize,
) -> Option<GroupKey> {
    if groups.clone().count() < max {
        return None;
    }
    groups.min_by_key(|(_, group)| group.front().map(|entry| entry.last_at)).map(|(key, _)| key.clone())
}

/// Finds the route that `path` was meant for, ignoring case, extra slashes and a wrong prefix.
fn intended_route(routes: &RouteTable, path: &str) -> Option<Arc<RouteEntry>> {
    let mut segments = path.rsplit('/').filter(|segment| !segment.is_empty());
    let route = segments.next()?;
    let tenant = segments.next()?;
    let find = |path: String| routes.find(&path.to_ascii_lowercase());
    routes.find(path).or_else(|| find(format!("/in/{tenant}/{route}"))).or_else(|| find(format!("/in/{route}")))
}
