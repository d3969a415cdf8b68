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

/// Maximum number of routes with offers, over all tenants. The one whose latest offer is oldest is dropped.
const ROUTES_MAX: usize = 1_024;
/// Number of a route's first offers that are kept until they expire.
const FIRST_KEPT: usize = 8;
/// Number of a route's latest offers that are kept beside those.
const LATEST_KEPT: usize = 8;
/// Time for which an offer is shown.
const SHOWN_FOR: Duration = Duration::from_secs(3_600);

/// A tenant's name and ID, and a route. The ID only tells a tenant from an erased one of the same name.
pub(super) type OfferKey = (Option<TenantName>, Option<u64>, RouteName);

/// Each route's offers, newest first.
#[derive(Default)]
pub(super) struct Offers(BTreeMap<OfferKey, VecDeque<OfferedSecret>>);

struct OfferedSecret {
    text: String,
    /// Monotonic time.
    at: Duration,
}

impl Offers {
    /// Returns the offers to a route that are still shown, newest first. `now` is monotonic.
    pub(super) fn recent(&self, key: &OfferKey, now: Duration) -> Vec<String> {
        let offers = self.0.get(key).into_iter().flatten();
        offers.filter(|offer| now < offer.at + SHOWN_FOR).map(|offer| offer.text.clone()).collect()
    }

    pub(super) fn record(&mut self, key: OfferKey, text: String, now: Duration) {
        let Self(routes) = self;
        let offers = routes.entry(key).or_default();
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
}
