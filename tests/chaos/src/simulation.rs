//! The simulation's tests. They run a whole host on one thread and in simulated time, so that one random seed decides
//! everything, and a failure can be repeated exactly.
//!
//! ```text
//!  search ──seed──> script ──> scenario: settings, speeds, clients, kinds of faults
//!                     │
//!      workload ──> network ──> the real host on a machine, with a disk ──> network ──> receiver
//!                                 ^ faults              v monitor: limits, durability, probes
//! ```
//!
//! The workload, the receiver and the checker of the history are those of the campaigns with real processes. This is
//! part of a test binary because it needs tokio's paused clock, which must stay out of the release binary.
//!
//! After each poll of a task, the monitor checks that no concurrency limit is exceeded, and that nothing was
//! acknowledged or sent before its cause was synced. A search fails if it never reaches some fault, feature or rare
//! branch. One in five seeds simulates an outage of an API instead of the host's faults.
//!
//! The simulation does not cover:
//!
//! - Several hosts, or a host that is idle for days.
//! - TypeScript, blobs, SQL destinations, TLS, DNS and limits on bytes.
//! - Credentials, or steps whose attempts time out, in combination with faults of the host.
//! - The loss of unsynced writes outside the logs of SQLite and RocksDB.
//! - A crash or a guest's preemption in the middle of one poll, or a rewind under a running host.
//! - A restart during a clock jump of more than 2 s, because a starting host believes the clock.

mod allocations;
mod allocator;
mod database;
mod disk;
mod families;
mod faults;
mod hash_keys;
mod host;
mod libc;
mod limits;
mod machine;
mod monitor;
mod network;
mod outage;
mod paths;
mod probes;
mod report;
mod scenario;
mod script;
mod search;
mod trace;
mod troubled_api;

use std::cell::LazyCell;
use std::time::Duration;

use anyhow::{bail, ensure};
use forebay_features as _;
use forebay_platform::env;
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::outage::Outage;
use self::scenario::Scenario;
use crate::check::{ANSWERED_WRITES, KEPT_KEYS};
use crate::history::{FaultKind, Feature, now};

/// Number of ordinary seeds in `make test-all`.
const SEEDS: usize = 4;
/// Number of seeds with a rewind that may be needed until one loses a step whose request is then made again.
const REWINDS_MAX: usize = 12;
/// Number of seeds that may be needed until one holds a write that was carried out.
const HOLDS_MAX: usize = 6;

fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

/// Returns the seeds whose scenarios satisfy `condition`, in order. An outage would take the place of its scenario.
fn seeds(condition: impl Fn(&Scenario) -> bool) -> impl Iterator<Item = u64> {
    (1..)
        .filter(|seed| Outage::of_seed(*seed).is_none())
        .filter(move |seed| condition(&Scenario::choose(&mut StdRng::seed_from_u64(*seed))))
}

/// Simulates one brief seed. This is also the entry point of `make simulate`, and of the process of each seed.
#[test]
fn seeds_break_no_rule() -> anyhow::Result<()> {
    search::serve_job();
    if std::env::var_os("SIMULATE").is_some() {
        return block_on(command());
    }
    let brief = seeds(|scenario| scenario.is_short() && !scenario.has_families && scenario.rounds.concat().len() >= 2);
    block_on(search::search(brief.take(1), 1)).map(drop)
}

/// `make simulate`, which passes its variables in the environment.
async fn command() -> anyhow::Result<()> {
    let number = |name| std::env::var(name).ok().filter(|text| !text.is_empty()).map(|text| text.parse()).transpose();
    if let Some(seed) = number("SEED")? {
        println!("{}", search::inspect(seed).await?);
        return Ok(());
    }
    let minutes: u64 = number("MINUTES")?.unwrap_or(1);
    let runs = number("RUNS")?.unwrap_or(1).try_into()?;
    let first = number("FIRST_SEED")?.unwrap_or_else(|| now().cast_unsigned());
    // Only outages have canaries. Any other seed would miss a host that merely waits, or report its work as lost.
    search::simulate_outage(Outage::BRIEF).await?;
    println!("Simulating the seeds from {first} on, for {minutes} min");
    // The time counts from the first seed, because building the packs before it can take minutes.
    let end = LazyCell::new(|| env::deadline(Duration::from_secs(60 * minutes)));
    let summary = search::search((first..).take_while(|_| !env::has_passed(*end)), runs).await?;
    println!("{summary}");
    ensure!(summary.seeds > 0, "inconclusive, because no seed has run. Raise MINUTES");
    ensure!(summary.gaps().is_empty(), "inconclusive, because no seed has reached {:?}", summary.gaps());
    Ok(())
}

mod extended {
    use super::*;

    #[test]
    fn ordinary_seeds_break_no_rule() -> anyhow::Result<()> {
        let ordinary = seeds(|scenario| !scenario.lasts_days).take(SEEDS);
        let summary = block_on(search::search(ordinary, 1))?;
        println!("{summary}");
        ensure!(summary.unseen().is_empty(), "the host no longer has the spans or tasks {:?}", summary.unseen());
        Ok(())
    }

    /// After a rewind, an identical request or message of the same run has the same idempotency key.
    #[test]
    fn request_keeps_its_key_after_a_rewind() -> anyhow::Result<()> {
        // Other faults and families would multiply the cost of each seed. The ordinary seeds combine them with rewinds.
        let is_suitable = |scenario: &Scenario| {
            scenario.rounds == [[FaultKind::Rewind]] && !scenario.lasts_days && !scenario.has_families
        };
        for seed in seeds(is_suitable).take(REWINDS_MAX) {
            if block_on(search::search([seed].into_iter(), 1))?.counts[KEPT_KEYS] > 0 {
                return Ok(());
            }
        }
        bail!("no seed has repeated a request after a rewind")
    }

    #[test]
    fn api_that_ignores_keys_sees_no_write_twice() -> anyhow::Result<()> {
        let is_suitable = |scenario: &Scenario| {
            let is_brief = scenario.is_short() && !scenario.has_families && scenario.rounds.concat().len() <= 2;
            is_brief && scenario.has_client(Feature::Mail) && scenario.has(FaultKind::Kill)
        };
        for seed in seeds(is_suitable).take(HOLDS_MAX) {
            if block_on(search::search([seed].into_iter(), 1))?.counts[ANSWERED_WRITES] > 0 {
                return Ok(());
            }
        }
        bail!("no seed has held a write that was carried out")
    }

    #[test]
    fn days_pass_without_loss() -> anyhow::Result<()> {
        let long = seeds(|scenario| scenario.lasts_days && scenario.rounds.len() == 1);
        let summary = block_on(search::search(long.take(1), 1))?;
        ensure!(summary.counts[families::PRUNED_FAMILIES] > 0, "retention has deleted no run of a live chain");
        Ok(())
    }

    #[test]
    fn seed_repeats_its_trace() -> anyhow::Result<()> {
        let is_suitable = |scenario: &Scenario| {
            scenario.has(FaultKind::PowerLoss) && scenario.makes_checkpoints() && scenario.is_short()
        };
        block_on(search::search(seeds(is_suitable).take(1), 2)).map(drop)
    }
}
