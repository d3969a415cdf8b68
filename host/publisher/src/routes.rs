//! The publisher's table of destinations, which is updated when their settings change.
//!
//! A [`Route`] here is the adapter, delivery policy and metrics of one destination. It has nothing to do with a pack's
//! webhook routes.
//!
//! An attempt in progress keeps the route it started with. The next attempt uses the current one.

use std::collections::HashMap;
use std::sync::Arc;

use forebay_core::model::destination::{Destination, Destinations, TIMER_DELIVERY_POLICY};
use forebay_core::model::names::DestinationName;
use forebay_core::model::tenant::TenantDirectory;
use parking_lot::{Mutex, RwLock};

use super::adapter::{Adapter, TimerAdapter};
use super::claim::Route;
use super::metrics::DestinationMetrics;
use super::screen::Screen;

/// Creates the adapter for a destination.
type MakeAdapter = Box<dyn Fn(&Arc<Destination>) -> Box<dyn Adapter> + Send + Sync>;

/// Routes by destination name.
pub(super) struct Routes {
    table: RwLock<HashMap<DestinationName, Arc<Route>>>,
    /// The settings that `table` was built from.
    applied: Mutex<Destinations>,
    /// Route shared by the timers of all packs. A timer is a message to a reserved destination of its pack. When it is
    /// due, it is handed to a flow instead of being sent, so it needs no settings.
    timers: Arc<Route>,
    make_adapter: MakeAdapter,
    tenants: TenantDirectory,
}

impl Routes {
    pub(super) fn new(destinations: &Destinations, make_adapter: MakeAdapter, tenants: TenantDirectory) -> Self {
        let timers = Route {
            adapter: Box::new(TimerAdapter),
            policy: TIMER_DELIVERY_POLICY,
            metrics: DestinationMetrics::for_timers(),
            screen: None,
        };
        let routes = Self {
            table: RwLock::default(),
            applied: Mutex::default(),
            timers: Arc::new(timers),
            make_adapter,
            tenants,
        };
        routes.set_destinations(destinations);
        routes
    }

    /// Replaces the routes of the destinations that have changed.
    pub(super) fn set_destinations(&self, destinations: &Destinations) {
        let mut applied = self.applied.lock();
        for name in destinations.changed_since(&applied) {
            let route = destinations.get_arc(name).map(|destination| Route {
                adapter: (self.make_adapter)(destination),
                policy: destination.policy(),
                metrics: DestinationMetrics::new(name.metric_label()),
                screen: Screen::of(destination, &self.tenants),
            });
            match route {
                Some(route) => self.table.write().insert(name.clone(), Arc::new(route)),
                None => self.table.write().remove(name),
            };
        }
        *applied = destinations.clone();
    }

    /// Returns the current route to `destination`, if any.
    pub(super) fn get(&self, destination: &DestinationName) -> Option<Arc<Route>> {
        if destination.is_timer() {
            return Some(Arc::clone(&self.timers));
        }
        self.table.read().get(destination).cloned()
    }

    /// Returns the number of destinations that all tenants share, as opposed to those that one tenant owns.
    pub(super) fn shared_count(&self) -> usize {
        self.applied.lock().shared().count()
    }
}
