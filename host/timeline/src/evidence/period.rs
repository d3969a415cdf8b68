//! Collects the waits of lanes and the host's load for up to a minute, and summarizes them in service windows.
//!
//! A *window* is a row with the longest waits of a shard's lanes, the load of the host, and the figures of the tenant
//! whose lane waited longest. The parent module stores the windows, and compares them with the envelope.
//!
//! A shard gets separate windows for the tenants whose load is within the envelope and for those beyond it. Each
//! ordering key has its own lane, so a tenant with thousands of keys waits long by its own doing. In a single window,
//! that would hide every breach of the other tenants' bound.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use forebay_api::ServiceWindow;
use forebay_core::lanes::{Envelope, HostLoad, InFlightLimits};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_core::share::guarantee;
use forebay_platform::env;
use forebay_publisher::{ServedEndpoint, Service};
use forebay_store::ShardId;

use super::{SAMPLE_INTERVAL, Wait};
use crate::reports::BusyTenant;

/// What has been observed since the windows were last closed.
#[derive(Clone, Default)]
pub(super) struct Period {
    /// The open windows. [`Self::close`] fills in their loads.
    windows: BTreeMap<(ShardId, TenantName), ServiceWindow>,
    tenants: BTreeMap<TenantName, TenantLoad>,
    lanes_max: u32,
    tenants_max: usize,
    /// The highest sum of the weights of busy tenants.
    weights_max: u64,
    /// How many of the finished requests were made by flows, rather than for ordinary messages.
    steps: u64,
    /// The monotonic times of the first and the last Publish Admission.
    admitted_between: Option<(Duration, Duration)>,
}

#[derive(Clone, Copy, Default)]
struct TenantLoad {
    /// The highest [`BusyTenant::turns`]: how many messages the tenant had to send for each of its lanes to send one.
    turns_max: u32,
    /// The highest mean duration of its requests in any one sample.
    latency_max: Duration,
    admissions: u64,
    /// The total cost of the admitted messages in the scheduler's round robin, which is their size with a small
    /// minimum.
    cost: u64,
    cost_max: u64,
}

impl Period {
    /// Adds a wait to the window of its shard and tenant, and returns the window.
    pub(super) fn observe(
        &mut self,
        shard: ShardId,
        (tenant, destination): (&TenantName, &DestinationName),
        wait: Wait,
        now: Timestamp,
    ) -> &mut ServiceWindow {
        let window = self.windows.entry((shard, tenant.clone())).or_insert_with(|| ServiceWindow {
            shard,
            started_at: now,
            ended_at: now,
            claims: 0,
            gap_max_ms: 0,
            discovery_max_ms: 0,
            tenant: tenant.clone(),
            destination: destination.clone(),
            load: HostLoad::default(),
        });
        let longest_before = window.longest_wait_ms();
        match wait {
            Wait::Discovery(delay) => window.discovery_max_ms = window.discovery_max_ms.max(delay.as_millis() as u64),
            Wait::ServiceGap(gap) => window.gap_max_ms = window.gap_max_ms.max(gap.as_millis() as u64),
        }
        if window.longest_wait_ms() > longest_before {
            window.destination = destination.clone();
        }
        window.ended_at = now;
        window
    }

    /// Adds what the publisher has measured since the previous sample.
    pub(super) fn add_services(&mut self, services: &BTreeMap<ServedEndpoint, Service>, now: Timestamp) {
        let mut requests = BTreeMap::<&TenantName, (u32, Duration)>::new();
        for ((shard, tenant, destination), service) in services {
            if let Some(gap) = service.gap_max {
                self.observe(*shard, (tenant, destination), Wait::ServiceGap(gap), now).claims += service.admissions;
            }
            if let Some((first, last)) = service.admitted_between {
                let (earliest, latest) = self.admitted_between.unwrap_or((first, last));
                self.admitted_between = Some((earliest.min(first), latest.max(last)));
            }
            self.steps += service.steps;
            let load = self.tenants.entry(tenant.clone()).or_default();
            load.admissions += service.admissions;
            load.cost += service.cost;
            load.cost_max = load.cost_max.max(service.cost_max);
            let (count, time) = requests.entry(tenant).or_default();
            *count += service.requests;
            *time += service.request_time;
        }
        for (tenant, (count, time)) in requests {
            let load = self.tenants.entry(tenant.clone()).or_default();
            load.latency_max = load.latency_max.max(time / count.max(1));
        }
    }

    /// Adds a sample of the tenants that have messages due or in flight.
    pub(super) fn add_busy_tenants(&mut self, busy: &BTreeMap<TenantName, BusyTenant>, directory: &TenantDirectory) {
        self.lanes_max = self.lanes_max.max(busy.values().map(|tenant| tenant.lanes).sum());
        self.tenants_max = self.tenants_max.max(busy.len());
        self.weights_max = self.weights_max.max(busy.keys().map(|tenant| u64::from(directory.weight(tenant))).sum());
        for (name, tenant) in busy {
            let load = self.tenants.entry(name.clone()).or_default();
            load.turns_max = load.turns_max.max(tenant.turns);
            load.cost_max = load.cost_max.max(tenant.cost_max);
        }
    }

    pub(super) fn has_breach(&self, envelope: &Envelope) -> bool {
        self.windows.values().any(|window| window.breaches(envelope))
    }

    /// Returns at most two windows for each shard. `limits` are those that the tenants in `directory` share.
    pub(super) fn close(
        &self,
        envelope: &Envelope,
        limits: InFlightLimits,
        directory: &TenantDirectory,
    ) -> Vec<ServiceWindow> {
        let host_load = self.host_load();
        let mut windows = Vec::from_iter(self.windows.values());
        // The first of each group gives the merged window its lane and its load.
        windows.sort_by_key(|window| Reverse(window.longest_wait_ms()));
        let mut groups = BTreeMap::new();
        for window in windows {
            let load = self.with_tenant(host_load, &window.tenant, limits, directory);
            let group = (window.shard, envelope.covers_tenant(&load));
            let merged = groups.entry(group).or_insert_with(|| ServiceWindow { claims: 0, load, ..window.clone() });
            merged.started_at = merged.started_at.min(window.started_at);
            merged.ended_at = merged.ended_at.max(window.ended_at);
            merged.claims += window.claims;
            merged.gap_max_ms = merged.gap_max_ms.max(window.gap_max_ms);
            merged.discovery_max_ms = merged.discovery_max_ms.max(window.discovery_max_ms);
        }
        groups.into_values().collect()
    }

    fn host_load(&self) -> HostLoad {
        // The idle part of a minute must not hide a burst.
        let (first, last) = self.admitted_between.unwrap_or_default();
        let length = last.saturating_sub(first).max(SAMPLE_INTERVAL);
        let per_second = |amount: u64| saturate(u128::from(amount) * 1_000 / length.as_millis());
        HostLoad {
            lanes: self.lanes_max,
            tenants: saturate(self.tenants_max),
            messages_per_second: per_second(self.tenants.values().map(|tenant| tenant.admissions).sum()),
            steps_per_second: per_second(self.steps),
            kib_per_second: per_second(self.tenants.values().map(|tenant| tenant.cost).sum::<u64>() / 1_024),
            cores: saturate(env::cores()),
            ..HostLoad::default()
        }
    }

    /// Adds the figures of `tenant` to the load of the host. They determine how long one of its lanes can wait: the
    /// tenant's lanes take turns with its permits to send, each of which is in use for about the latency.
    fn with_tenant(
        &self,
        host_load: HostLoad,
        tenant: &TenantName,
        limits: InFlightLimits,
        directory: &TenantDirectory,
    ) -> HostLoad {
        let load = self.tenants.get(tenant).copied().unwrap_or_default();
        let cost_mean = load.cost.checked_div(load.admissions).unwrap_or(load.cost_max).max(1);
        // The round robin shares bytes. While one lane saves up for a large message, each other sends as much in small ones.
        let other_turns = u64::from(load.turns_max.saturating_sub(1)) * load.cost_max.max(cost_mean) / cost_mean;
        let weight = directory.weight(tenant);
        let weights = self.weights_max.max(weight.into());
        // Whatever other tenants do, this one is guaranteed a weighted part of the host's limits on messages and on
        // bytes in flight. The stricter of the two gives its number of permits.
        let by_messages = guarantee(limits.messages as u64, weight, weights);
        let by_bytes = guarantee(limits.bytes, weight, weights) / cost_mean;
        HostLoad {
            lanes_per_tenant: saturate(other_turns + 1),
            latency_ms: saturate(load.latency_max.as_millis()),
            permits_per_tenant: saturate(by_messages.min(by_bytes).max(1)),
            ..host_load
        }
    }
}

fn saturate(amount: impl TryInto<u32>) -> u32 {
    amount.try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use forebay_store::testing::START;

    use super::*;

    const LIMITS: InFlightLimits = InFlightLimits { messages: 2_048, bytes: 64 << 20 };

    /// Returns a second in which 20 messages of 1 KiB were answered in 200 ms each.
    fn service(gap_ms: u64) -> Service {
        Service {
            gap_max: Some(Duration::from_millis(gap_ms)),
            admissions: 20,
            cost: 20 << 10,
            cost_max: 1 << 10,
            requests: 20,
            request_time: Duration::from_secs(4),
            ..Service::default()
        }
    }

    /// Returns the tenant, the gap and the excesses of each window. Each tenant in `served` has that many lanes, and
    /// further ones with a hanging lane each bring their number to 50.
    fn windows(served: &[(&str, u32, Service)], directory: &TenantDirectory) -> Vec<(String, u64, String)> {
        let mut busy = BTreeMap::new();
        let mut services = BTreeMap::new();
        for &(tenant, lanes, service) in served {
            busy.insert(tenant.parse().unwrap(), BusyTenant { lanes, turns: lanes, cost_max: 0 });
            services.insert((ShardId(0), tenant.parse().unwrap(), "api".parse().unwrap()), service);
        }
        for number in served.len()..50 {
            busy.insert(format!("hanging-{number}").parse().unwrap(), BusyTenant { lanes: 1, turns: 1, cost_max: 0 });
        }
        let mut period = Period::default();
        period.add_busy_tenants(&busy, directory);
        period.add_services(&services, START);
        let envelope = Envelope { load: HostLoad { cores: 1, ..Envelope::DEFAULT.load }, ..Envelope::DEFAULT };
        let mut described = Vec::new();
        for window in period.close(&envelope, LIMITS, directory) {
            described.push((window.tenant.to_string(), window.gap_max_ms, envelope.excesses(&window.load).join(", ")));
        }
        described
    }

    #[test]
    fn tenant_beyond_the_envelope_does_not_hide_the_breach_of_a_neighbour() {
        let served = [("crowded", 900, service(9_000)), ("quiet", 1, service(4_000)), ("quick", 1, service(1))];
        let expected = [
            ("crowded".to_owned(), 9_000, "900 lanes per tenant instead of 25".to_owned()),
            ("quiet".to_owned(), 4_000, String::new()),
        ];
        assert_eq!(windows(&served, &TenantDirectory::default()), expected);
    }

    #[test]
    fn latency_weights_and_sizes_can_put_a_tenant_beyond_the_envelope() {
        let excesses = |service, directory: &TenantDirectory| windows(&[("acme", 25, service)], directory).remove(0).2;
        let equal = TenantDirectory::default();
        assert_eq!(excesses(service(1), &equal), "");
        let slow = Service { request_time: Duration::from_secs(40), ..service(1) };
        assert_eq!(excesses(slow, &equal), "2000 ms of latency instead of 250");
        let mixed = Service { cost_max: 10 << 10, ..service(1) };
        assert_eq!(excesses(mixed, &equal), "241 lanes per tenant instead of 25");
        let heavy_neighbour = [("hanging-1".parse().unwrap(), 1_000)].into_iter().collect();
        assert_eq!(excesses(service(1), &heavy_neighbour), "1 of 5 permits per tenant");
    }
}
