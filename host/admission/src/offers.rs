//! The secrets that handshakes have offered to this host, for an administrator to confirm.
//!
//! Anyone can make an offer, so offers verify nothing, are bounded, and stay in memory. The administrator enters one at
//! the provider, which accepts only its own, and then stores it as the route's secret.
//!
//! Nothing tells the provider's offer from a stranger's. A route therefore keeps both its first offers and its latest,
//! so that neither a flood before the provider's request nor one after it hides that request.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use forebay_core::model::names::{RouteName, TenantName};
use forebay_platform::secrets::Secrets;

use super::apps::Apps;
use super::routes::RouteEntry;
use super::verify::verify_token;

/// Maximum number of routes with offers, over all tenants. The one whose latest offer is oldest is dropped.
const ROUTES_MAX: usize = 1_024;
/// Number of a route's first offers that are kept until they expire.
const FIRST_KEPT: usize = 8;
/// Number of a route's latest offers that are kept beside those.
const LATEST_KEPT: usize = 8;
/// Time for which an offer is shown.
const SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// A tenant's name and ID, and a route. The ID only tells a tenant from an erased one of the same name.
type Key = (Option<TenantName>, Option<u64>, RouteName);

/// Each route's offers, newest first.
#[derive(Default)]
pub(super) struct Offers(BTreeMap<Key, VecDeque<OfferedSecret>>);

struct OfferedSecret {
    text: String,
    /// Monotonic time.
    at: Duration,
}

impl Apps {
    pub(super) fn record_offer(&self, entry: &RouteEntry, text: String) {
        let key = self.offer_key(entry);
        let Offers(routes) = &mut *self.offers.lock();
        let offers = routes.entry(key).or_default();
        let now = self.env.clock.monotonic();
        offers.retain(|offer| offer.text != text && now < offer.at + SHOWN_FOR);
        offers.push_front(OfferedSecret { text, at: now });
        if offers.len() > LATEST_KEPT + FIRST_KEPT {
            offers.remove(LATEST_KEPT);
        }
        if routes.len() > ROUTES_MAX {
            let stalest = routes.iter().min_by_key(|(_, offers)| offers.front().map(|offer| offer.at));
            if let Some(key) = stalest.map(|(key, _)| key.clone()) {
                routes.remove(&key);
            }
        }
    }

    /// Returns the recent offers to a route, newest first. Those that it has as secrets are left out.
    pub fn offered_secrets(&self, entry: &RouteEntry, secrets: &Secrets) -> Vec<String> {
        let key = self.offer_key(entry);
        let now = self.env.clock.monotonic();
        let mut offered = match self.offers.lock().0.get(&key) {
            Some(offers) => {
                Vec::from_iter(offers.iter().filter(|offer| now < offer.at + SHOWN_FOR).map(|offer| offer.text.clone()))
            }
            None => return Vec::new(),
        };
        let confirmed = match (&entry.route.app, entry.tenant.as_ref().zip(entry.route.verification.secret())) {
            (Some(app), _) => self.secrets(&app.name, &entry.route).unwrap_or_default(),
            (None, Some((tenant, name))) => secrets.get_for_route(tenant, name).unwrap_or_default(),
            (None, None) => Default::default(),
        };
        offered.retain(|text| verify_token(text.as_bytes(), &confirmed).is_err());
        offered
    }

    fn offer_key(&self, entry: &RouteEntry) -> Key {
        let id = entry.tenant.as_ref().and_then(|tenant| self.routes.tenant_id(tenant));
        (entry.tenant.clone(), id, entry.route.path.clone())
    }
}
