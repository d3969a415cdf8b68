//! Tenants that try to exhaust a host, using only their own token, webhooks and destinations.
//!
//! Attacks ignore `Retry-After`, and survive refusals and restarts of the host.

mod attacks;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, ensure};
use forebay_platform::env;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::attacks::Attacker;
use super::tenant::Tenant;

/// A way to take more than a fair share of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attack {
    /// Sends to many destinations that answer just before the deadline.
    SlowDestinations,
    /// Sends a message of 16 MiB to each of those destinations.
    LargeMessages,
    /// Schedules 17,000 messages for tomorrow, each with its own ordering key.
    ScheduledKeys,
    /// Requests the fixture of a 2 MiB webhook on 48 sockets, and never reads it.
    UnreadResponses,
    /// Keeps sending large messages that the destination refuses for good.
    DeadMessages,
    /// Starts many API requests, and never sends their bodies.
    WithheldBodies,
    /// Sends to names that get no DNS answer. The host must run with [`unanswered_resolver`] preloaded.
    UnansweredNames,
    /// Sends to a destination that answers with 1 MB of empty deflate blocks, compressed to a few kilobytes.
    PaddedResponses,
    /// Sets a credential of 15 kB whose templates expand to gigabytes. The host refuses it.
    ExpandingCredential,
    /// Starts 800 flows that await a request and then loop. The route `flows` must lead to the pack `scripted`.
    LoopingFlows,
}

impl Attack {
    /// The attacks that try to hold a resource, and that every host accepts at first.
    pub const HOLDING: [Self; 7] = [
        Self::SlowDestinations,
        Self::LargeMessages,
        Self::ScheduledKeys,
        Self::UnreadResponses,
        Self::DeadMessages,
        Self::WithheldBodies,
        Self::UnansweredNames,
    ];
}

/// How many of an attack's requests took effect.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tally {
    /// Requests that the host accepted, or sockets that were opened.
    pub accepted: u64,
    /// Requests that it refused, or that failed.
    pub refused: u64,
}

/// A tenant that attacks until this is dropped. What it has stored remains until the tenant is deleted.
pub struct HostileTenant {
    tallies: Arc<Mutex<BTreeMap<Attack, Tally>>>,
    _stop: DropGuard,
}

impl HostileTenant {
    /// Creates the tenant's destinations and starts the `attacks`.
    pub async fn start(tenant: Tenant, attacks: &[Attack]) -> anyhow::Result<Self> {
        let attacker = Arc::new(Attacker::prepare(tenant).await?);
        let tallies = Arc::new(Mutex::new(attacks.iter().map(|&attack| (attack, Tally::default())).collect()));
        let stop = CancellationToken::new();
        for &attack in attacks {
            for number in 0..attacks::concurrency(attack) {
                let run = attacker.clone().run(attack, number, tallies.clone());
                drop(env::spawn("attack", stop.clone().run_until_cancelled_owned(run)));
            }
        }
        Ok(Self { tallies, _stop: stop.drop_guard() })
    }

    /// Returns what each attack has achieved so far.
    pub fn tallies(&self) -> BTreeMap<Attack, Tally> {
        self.tallies.lock().clone()
    }
}

/// Compiles a library into `dir` that, in `LD_PRELOAD`, blocks the lookups of [`Attack::UnansweredNames`] for 90 s.
pub fn unanswered_resolver(dir: &Path) -> anyhow::Result<PathBuf> {
    std::fs::write(dir.join("resolver.c"), include_str!("hostile/resolver.c"))?;
    let arguments = ["-shared", "-fPIC", "-o", "resolver.so", "resolver.c", "-ldl"];
    let status = Command::new("cc").args(arguments).current_dir(dir).status().context("running `cc`")?;
    ensure!(status.success(), "compiling the resolver shim failed");
    Ok(dir.join("resolver.so"))
}
