//! Replaceable table of routes to destinations.
//!
//! An attempt in progress keeps the route it started with. The next attempt uses the current one.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use forebay_core::model::destination::{Destination, Destinations, FLOW_DELIVERY_POLICY};
use forebay_core::model::names::DestinationName;
use parking_lot::RwLock;

use super::adapter::{Adapter, FlowAdapter};
use super::claim::Route;
use super::metrics::{self, DestinationMetrics};

/// Maximum number of hosts to which tenants' own destinations keep idle connections.
pub(super) const TENANT_HOSTS_MAX: usize = 64;

/// Creates the adapter for a destination.
pub(super) type MakeAdapter = Box<dyn Fn(&Arc<Destination>) -> Box<dyn Adapter> + Send + Sync>;

/// Routes by destination name.
pub(super) struct Routes {
    table: RwLock<Arc<HashMap<DestinationName, RouteEntry>>>,
    /// Route shared by the flows of all packs.
    flow: Arc<Route>,
    make_adapter: MakeAdapter,
    pool_count: AtomicUsize,
}

/// A route and the settings it was built from.
struct RouteEntry {
    destination: Arc<Destination>,
    route: Arc<Route>,
}

impl Routes {
    pub(super) fn new(destinations: &Destinations, make_adapter: MakeAdapter) -> Self {
        let flow = Route {
            adapter: Box::new(FlowAdapter),
            policy: FLOW_DELIVERY_POLICY,
            metrics: DestinationMetrics::new(metrics::FLOW),
        };
        let routes = Self { table: RwLock::default(), flow: Arc::new(flow), make_adapter, pool_count: 0.into() };
        routes.set_destinations(destinations);
        routes
    }

    /// Replaces the table, reusing the routes of unchanged destinations.
    pub(super) fn set_destinations(&self, destinations: &Destinations) {
        let previous = self.snapshot();
        let route = |destination: &Arc<Destination>| match previous.get(&destination.name) {
            Some(entry) if entry.destination == *destination => Arc::clone(&entry.route),
            Some(_) | None => Arc::new(Route {
                adapter: (self.make_adapter)(destination),
                policy: destination.policy(),
                metrics: DestinationMetrics::new(destination.name.metric_label()),
            }),
        };
        let entry = |destination: &Arc<Destination>| {
            let entry = RouteEntry { destination: Arc::clone(destination), route: route(destination) };
            (destination.name.clone(), entry)
        };
        let table = Arc::new(destinations.values().map(entry).collect());
        *self.table.write() = table;
        self.pool_count.store(pool_count(destinations), Ordering::Relaxed);
    }

    /// Returns the current route to `destination`, if any.
    pub(super) fn get(&self, destination: &DestinationName) -> Option<Arc<Route>> {
        if destination.is_flow() {
            return Some(Arc::clone(&self.flow));
        }
        self.snapshot().get(destination).map(|entry| Arc::clone(&entry.route))
    }

    /// Returns the [`pool_count`] of the current destinations.
    pub(super) fn pool_count(&self) -> usize {
        self.pool_count.load(Ordering::Relaxed)
    }

    fn snapshot(&self) -> Arc<HashMap<DestinationName, RouteEntry>> {
        Arc::clone(&self.table.read())
    }
}

/// Returns the number of idle connection pools that `destinations` can have.
pub fn pool_count(destinations: &Destinations) -> usize {
    let owned = destinations.values().filter(|destination| destination.name.is_owned()).count();
    destinations.len() - owned + owned.min(TENANT_HOSTS_MAX)
}
