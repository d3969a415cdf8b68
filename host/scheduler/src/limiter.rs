//! The claim limiter: decides from the current pressure how many queue rows may be claimed. Performs no I/O.
//!
//! The scheduler calls [`admit`] before each claim. Under pressure, the limiter shrinks the claim, denies it, or allows
//! only *stale* rows, whose lease has expired, and no *fresh* ones, which are merely ready. If
//! `inbound.max_processing_rows` sets the drain budget, all hosts share it.

use std::time::Duration;

use strum::IntoStaticStr;

use forebay_core::model::retry::RetryPolicy;
use forebay_store::CLAIM_ROWS_MAX;

use super::pressure::{HostPressure, PressureLevel, ProbeStatus};

/// Size of the claim that tests whether a failing store has recovered.
const PROBE_ROWS: u32 = 1;

/// The claim size is divided by this while a resource is tight.
const SHRINK_DIVISOR: u32 = 4;

/// Backoff between failed claims. Retries are unlimited.
const CLAIM_BACKOFF: RetryPolicy =
    RetryPolicy { initial: Duration::from_millis(100), max: Duration::from_secs(5), failures_max: u32::MAX };

/// Inputs to the limiter.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pressure {
    /// Executor slots that this claim could fill.
    pub(super) free_slots: u32,
    /// Rows of the pack in flight on this host.
    pub(super) local_rows: u32,
    /// Rows of the pack in flight on all hosts if the budget is shared, otherwise on this host.
    pub(super) processing_rows: u32,
    /// Number of `processing_rows` with an expired lease, or `None` if not counted.
    pub(super) stale_rows: Option<u32>,
    /// The drain budget: the maximum number of in-flight rows for the pack.
    pub(super) processing_rows_max: u32,
    /// Store health, derived from recent claims.
    pub(super) store: StoreHealth,
    /// Host-wide resource pressure.
    pub(super) host: HostPressure,
    /// Calls of packs' code (guests) on this host that are waiting for a WebAssembly instance.
    pub(super) calls_waiting: u32,
    /// Current time on the monotonic clock.
    pub(super) now: Duration,
}

/// Store health, derived from recent claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreHealth {
    /// The last claim succeeded, or none has been made.
    Healthy,
    /// The last claim failed or timed out.
    Failing {
        /// Number of consecutive failures.
        failures: u32,
        /// Earliest time of the next claim, on the monotonic clock.
        retry_at: Duration,
    },
}

/// The limiter's decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Admission {
    /// No rows may be claimed.
    Deny(Reason),
    /// A full-size claim is allowed.
    Grant {
        /// Maximum number of rows to claim.
        rows: u32,
    },
    /// A reduced claim is allowed because a resource is scarce.
    Shrink {
        /// Maximum number of rows to claim.
        rows: u32,
        /// The scarce resource.
        reason: Reason,
    },
    /// Only rows with an expired lease may be claimed.
    StaleOnly {
        /// Maximum number of rows to claim.
        rows: u32,
        /// The reason fresh rows are excluded.
        reason: Reason,
    },
}

/// What denies or restricts a claim. Converts to the `reason` metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// No slot is free.
    NoSlot,
    /// This host alone has exhausted the drain budget.
    BudgetExhausted,
    /// The shared budget is exhausted, partly by other hosts. A dead host's rows count until they are reclaimed.
    BudgetShared,
    /// Claims are failing, or the store's readiness probe failed. During the backoff, no claim is made at all.
    Store,
    /// The read pool is scarce. Every fresh row would add a read to load its Event.
    Pool,
    /// Guest calls are waiting for an instance.
    Guests,
    /// Memory is scarce.
    Memory,
    /// Disk space is scarce.
    Disk,
}

/// Decides how many rows may be claimed now, and whether fresh rows qualify. The strictest limit wins.
pub(super) fn admit(pressure: &Pressure) -> Admission {
    if pressure.free_slots == 0 {
        return Admission::Deny(Reason::NoSlot);
    }
    let local_budget = pressure.processing_rows_max.saturating_sub(pressure.local_rows);
    if local_budget == 0 {
        return Admission::Deny(Reason::BudgetExhausted);
    }
    match pressure.store {
        StoreHealth::Failing { retry_at, .. } if pressure.now < retry_at => Admission::Deny(Reason::Store),
        // Reclaiming only resumes load that existed before the failure. Fresh work can wait.
        StoreHealth::Failing { .. } => Admission::StaleOnly { rows: PROBE_ROWS, reason: Reason::Store },
        StoreHealth::Healthy => admit_by_resources(pressure, local_budget),
    }
}

/// Applies the resource limits, given a healthy store and capacity for `local_budget` more rows on this host.
fn admit_by_resources(pressure: &Pressure, local_budget: u32) -> Admission {
    let HostPressure { probe, pool, memory, disk } = pressure.host;
    if memory == PressureLevel::Exhausted {
        return Admission::Deny(Reason::Memory);
    }
    if disk == PressureLevel::Exhausted {
        return Admission::Deny(Reason::Disk);
    }
    // A claimed row that waits for an instance makes no progress and is unavailable to other hosts.
    let rows_max = pressure.free_slots.min(CLAIM_ROWS_MAX).saturating_sub(pressure.calls_waiting);
    if rows_max == 0 {
        return Admission::Deny(Reason::Guests);
    }
    // Stale rows already count towards the shared budget, so only the local budget limits them.
    let stale_only = |reason| Admission::StaleOnly { rows: rows_max.min(local_budget), reason };
    // As after a failed claim, a store that is unreachable or short of connections gets no new load. Work that had
    // already begun may still be taken over.
    if probe == ProbeStatus::Failed {
        return stale_only(Reason::Store);
    }
    if pool == PressureLevel::Exhausted {
        return stale_only(Reason::Pool);
    }
    let budget = pressure.processing_rows_max.saturating_sub(pressure.processing_rows);
    if budget == 0 {
        // The rows of a dead host count towards the budget until they are reclaimed. Denying every claim would leave
        // the budget exhausted for good.
        return match pressure.stale_rows {
            Some(0) => Admission::Deny(Reason::BudgetShared),
            Some(_) | None => stale_only(Reason::BudgetShared),
        };
    }
    let levels = [(pool, Reason::Pool), (memory, Reason::Memory), (disk, Reason::Disk)];
    let rows = rows_max.min(budget);
    match levels.into_iter().find(|(level, _)| *level != PressureLevel::Normal) {
        Some((_, reason)) => Admission::Shrink { rows: (rows / SHRINK_DIVISOR).max(1), reason },
        None if pressure.calls_waiting > 0 => Admission::Shrink { rows, reason: Reason::Guests },
        None => Admission::Grant { rows },
    }
}

impl StoreHealth {
    /// Returns the state after another failed claim. `seed` sets the jitter, so schedulers do not retry in lockstep.
    pub(super) fn after_failure(self, now: Duration, seed: &[u8]) -> Self {
        let failures = match self {
            StoreHealth::Healthy => 1,
            StoreHealth::Failing { failures, .. } => failures.saturating_add(1),
        };
        StoreHealth::Failing { failures, retry_at: now + CLAIM_BACKOFF.jittered(failures, seed) }
    }
}

impl Admission {
    /// Returns the `decision` metric label.
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the `reason` metric label.
    pub(super) fn reason(self) -> &'static str {
        match self {
            Admission::Grant { .. } => "none",
            Admission::Deny(reason) | Admission::Shrink { reason, .. } | Admission::StaleOnly { reason, .. } => {
                reason.into()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(1_000);

    fn pressure() -> Pressure {
        Pressure {
            free_slots: 64,
            local_rows: 0,
            processing_rows: 0,
            stale_rows: None,
            processing_rows_max: 64,
            store: StoreHealth::Healthy,
            host: HostPressure::default(),
            calls_waiting: 0,
            now: NOW,
        }
    }

    #[test]
    fn budget_counts_rows_not_slots() {
        let decide =
            |rows| admit(&Pressure { local_rows: rows, processing_rows: rows, processing_rows_max: 10, ..pressure() });
        assert_eq!(decide(0), Admission::Grant { rows: 10 });
        assert_eq!(decide(7), Admission::Grant { rows: 3 });
        assert_eq!(decide(10), Admission::Deny(Reason::BudgetExhausted));
        assert_eq!(decide(11), Admission::Deny(Reason::BudgetExhausted));
    }

    #[test]
    fn exhausted_shared_budget_allows_only_stale_rows() {
        let decide = |local_rows, processing_rows| {
            admit(&Pressure { local_rows, processing_rows, processing_rows_max: 10, ..pressure() })
        };
        let stale_only = |rows| Admission::StaleOnly { rows, reason: Reason::BudgetShared };
        assert_eq!(decide(2, 7), Admission::Grant { rows: 3 });
        assert_eq!(decide(2, 10), stale_only(8));
        assert_eq!(decide(0, 12), stale_only(10));
        assert_eq!(decide(10, 10), Admission::Deny(Reason::BudgetExhausted));
    }

    #[test]
    fn grant_is_capped_by_free_slots_and_claim_size() {
        let decide = |free_slots| admit(&Pressure { free_slots, processing_rows_max: 10_000, ..pressure() });
        assert_eq!(decide(0), Admission::Deny(Reason::NoSlot));
        assert_eq!(decide(5), Admission::Grant { rows: 5 });
        assert_eq!(decide(5_000), Admission::Grant { rows: CLAIM_ROWS_MAX });
    }

    #[test]
    fn failing_store_backs_off_then_allows_only_stale_rows() {
        let failing = StoreHealth::Healthy.after_failure(NOW, b"pack");
        let StoreHealth::Failing { failures: 1, retry_at } = failing else { panic!("{failing:?}") };
        assert!(retry_at > NOW);
        let reason = Reason::Store;
        let decide = |store, now| admit(&Pressure { store, now, ..pressure() });
        assert_eq!(decide(failing, NOW), Admission::Deny(Reason::Store));
        assert_eq!(decide(failing, retry_at), Admission::StaleOnly { rows: PROBE_ROWS, reason });
        let probe_failed = HostPressure { probe: ProbeStatus::Failed, ..HostPressure::default() };
        let probe_failed = Pressure { host: probe_failed, ..pressure() };
        assert_eq!(admit(&probe_failed), Admission::StaleOnly { rows: 64, reason });
    }

    /// The limiter may deny a claim, shrink it or allow only stale reclaims, which take over rows whose lease has
    /// expired.
    #[test]
    fn resource_levels_shrink_restrict_or_deny_claims() {
        let decide = |host| admit(&Pressure { host, ..pressure() });
        let cases_at = |level| {
            let normal = HostPressure::default();
            [
                (HostPressure { pool: level, ..normal }, Reason::Pool),
                (HostPressure { memory: level, ..normal }, Reason::Memory),
                (HostPressure { disk: level, ..normal }, Reason::Disk),
            ]
        };
        for (host, reason) in cases_at(PressureLevel::Tight) {
            assert_eq!(decide(host), Admission::Shrink { rows: 16, reason });
            let single_slot = admit(&Pressure { host, free_slots: 1, ..pressure() });
            assert_eq!(single_slot, Admission::Shrink { rows: 1, reason }, "a reduced claim still takes one row");
        }
        let exhausted = cases_at(PressureLevel::Exhausted).map(|(host, _)| decide(host));
        let stale_only = Admission::StaleOnly { rows: 64, reason: Reason::Pool };
        assert_eq!(exhausted, [stale_only, Admission::Deny(Reason::Memory), Admission::Deny(Reason::Disk)]);
        for (host, reason) in cases_at(PressureLevel::Normal) {
            assert_eq!(decide(host), Admission::Grant { rows: 64 }, "{reason:?}");
        }
    }

    #[test]
    fn waiting_guest_calls_reduce_claim_size() {
        let decide = |calls_waiting| admit(&Pressure { calls_waiting, ..pressure() });
        assert_eq!(decide(0), Admission::Grant { rows: 64 });
        assert_eq!(decide(60), Admission::Shrink { rows: 4, reason: Reason::Guests });
        assert_eq!(decide(64), Admission::Deny(Reason::Guests));
    }

    #[test]
    fn exhausted_shared_budget_denies_without_stale_rows() {
        let decide =
            |stale_rows| admit(&Pressure { processing_rows: 10, processing_rows_max: 10, stale_rows, ..pressure() });
        let stale_only = Admission::StaleOnly { rows: 10, reason: Reason::BudgetShared };
        assert_eq!(decide(Some(0)), Admission::Deny(Reason::BudgetShared));
        assert_eq!((decide(Some(3)), decide(None)), (stale_only, stale_only));
    }

    /// Admission is monotonic. Added pressure never turns a stale-only decision into a grant.
    #[test]
    fn more_pressure_never_allows_more() {
        let rank = |admission: Admission| match admission {
            Admission::Deny(_) => (0, 0),
            Admission::StaleOnly { rows, .. } => (1, rows),
            Admission::Shrink { rows, .. } | Admission::Grant { rows } => (2, rows),
        };
        let levels = [PressureLevel::Normal, PressureLevel::Tight, PressureLevel::Exhausted];
        let levels_from = |level: PressureLevel| levels.into_iter().filter(move |other| *other >= level);
        let combinations = levels.len().pow(3);
        for index in 0..combinations {
            let level = |digit: u32| levels[index / levels.len().pow(digit) % levels.len()];
            let (pool, memory, disk) = (level(0), level(1), level(2));
            for probe in [ProbeStatus::Succeeded, ProbeStatus::Failed] {
                let decide = |pool, memory, disk, probe, calls_waiting| {
                    let host = HostPressure { probe, pool, memory, disk };
                    rank(admit(&Pressure { host, calls_waiting, ..pressure() }))
                };
                let baseline = decide(pool, memory, disk, probe, 0);
                assert!(decide(pool, memory, disk, ProbeStatus::Failed, 0) <= baseline);
                assert!(decide(pool, memory, disk, probe, 30) <= baseline);
                assert!(levels_from(pool).all(|pool| decide(pool, memory, disk, probe, 0) <= baseline));
                assert!(levels_from(memory).all(|memory| decide(pool, memory, disk, probe, 0) <= baseline));
                assert!(levels_from(disk).all(|disk| decide(pool, memory, disk, probe, 0) <= baseline));
            }
        }
    }

    #[test]
    fn failure_backoff_is_capped() {
        let mut health = StoreHealth::Healthy;
        let mut longest = Duration::ZERO;
        for _ in 0..20 {
            health = health.after_failure(NOW, b"pack");
            let StoreHealth::Failing { retry_at, .. } = health else { panic!("{health:?}") };
            longest = longest.max(retry_at - NOW);
        }
        assert!(longest <= CLAIM_BACKOFF.max && longest >= CLAIM_BACKOFF.max / 2, "{longest:?}");
    }
}
