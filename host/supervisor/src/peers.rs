//! Keeps what configuration files define in step with the files of all hosts of a database.
//!
//! Forwards, the bindings of configured destinations and notifications are shared, but each host has its own file, and
//! the files differ during a rollout. Each host therefore announces what its file defines, and something stays in force
//! for as long as the file of any host in the [`Roster`] has it.
//!
//! A host leaves the roster when its heartbeat has expired, and either another host starts or [`ABSENCE_MAX`] passes.
//!
//! Invariants:
//! - A host announces its forwards before it activates them, and the roster is read after the active generations. So a
//!   forward that has just been added is not taken for one that was removed.
//! - Nothing is removed while a live host has not announced its file, because it is starting or of an older release.
//! - A host that was only cut off announces its file again, and restores its forwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::HostId;
use forebay_core::model::names::{DestinationName, PackName};
use forebay_core::model::pack::{CONFIGURED_VERSION, Manifest};
use forebay_platform::env::{self, Env};
use forebay_store::{Generation, InstallMode, Store, StoreError};
use forebay_tenants::{HostConfiguration, ResourceCache};
use forebay_wasm::{PackFile, parse_manifest};

use super::rollout::Rollouts;

/// Time for which the file of a host without a heartbeat still counts, unless another host starts.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// Time for which bindings outlast the last host that has their destination. Deleting them cannot be undone.
const BINDINGS_KEPT_FOR: Duration = Duration::from_secs(300);

/// Time after which a pass that the store has failed is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The configurations that are in force, including this host's.
#[derive(Debug, Default)]
pub(super) struct Roster {
    configurations: BTreeMap<HostId, HostConfiguration>,
    /// Whether a live host has announced none.
    has_gaps: bool,
}

impl Roster {
    fn new(configurations: BTreeMap<HostId, HostConfiguration>, live: &[HostId]) -> Self {
        Self { has_gaps: live.iter().any(|host| !configurations.contains_key(host)), configurations }
    }

    /// Returns `true` if a host may have any version of this forward's table.
    pub(super) fn may_have_forward(&self, pack: &PackName) -> bool {
        self.has_gaps || self.configurations.values().any(|host| host.forwards.contains_key(pack))
    }

    /// Returns `true` if a host has the very table of which `generation` was made.
    pub(super) fn has_table(&self, generation: &Generation) -> bool {
        self.configurations.values().any(|host| host.forwards.get(&generation.pack) == Some(&generation.digest))
    }

    fn may_have_destination(&self, name: &DestinationName) -> bool {
        self.has_gaps || self.configurations.values().any(|host| host.destinations.contains(name))
    }
}

/// One host's view of the others.
pub(super) struct Peers {
    id: HostId,
    own: HostConfiguration,
    /// The files of `own.forwards`.
    forwards: Vec<PackFile>,
    roster: Roster,
    /// The monotonic time at which each host of the roster was first seen without a heartbeat.
    absent_since: BTreeMap<HostId, Duration>,
    /// The monotonic time at which to look for bindings without a destination.
    bindings_due_at: Option<Duration>,
    /// Whether another host has removed this one from the roster, and may have closed its forwards.
    was_removed: bool,
    store: Store,
    resources: Arc<ResourceCache>,
    env: Env,
}

impl Peers {
    /// Announces the configuration of a starting host, in place of those of the hosts that have stopped.
    ///
    /// The forwards among `packs` are added to `own`.
    pub(super) async fn join(
        (id, mut own): (HostId, HostConfiguration),
        packs: &[PackFile],
        store: Store,
        resources: Arc<ResourceCache>,
        env: Env,
    ) -> Result<Self, StoreError> {
        let forwards = Vec::from_iter(packs.iter().filter(|file| is_configured(&file.manifest)).cloned());
        own.forwards = forwards.iter().map(|file| (file.manifest.name.clone(), file.digest)).collect();
        resources.set_host_configuration(id, Some(&own)).await?;
        let mut stopped = resources.host_configurations();
        let live = store.shards().live_hosts().await?;
        stopped.retain(|host, _| *host != id && !live.contains(host));
        for host in stopped.keys() {
            resources.set_host_configuration(*host, None).await?;
        }
        let peers = Self {
            id,
            own,
            forwards,
            roster: Roster::new(resources.host_configurations(), &live),
            absent_since: BTreeMap::new(),
            bindings_due_at: Some(env.clock.monotonic() + BINDINGS_KEPT_FOR),
            was_removed: false,
            store,
            resources,
            env,
        };
        peers.follow_notifications();
        // If the stopped hosts differed, one that has a destination which this host lacks may be about to return.
        let mut destinations = stopped.values().map(|host| &host.destinations);
        let did_agree = destinations.next().is_some_and(|first| destinations.all(|other| other == first));
        if did_agree && live.iter().all(|host| *host == id) {
            peers.purge_bindings().await?;
        }
        Ok(peers)
    }

    pub(super) fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Follows the other hosts until the task is aborted. It reads the store only when one has come or gone.
    pub(super) async fn run(mut self, rollouts: &Rollouts) {
        let mut live = self.store.shards().subscribe_hosts();
        loop {
            let pause = match self.pass(rollouts).await {
                Ok(()) => self.time_until_due(),
                Err(error) => {
                    tracing::warn!(%error, "failed to compare the hosts' configurations; will retry");
                    // The others may not have been able to write their heartbeats either.
                    self.absent_since.clear();
                    env::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            tokio::select! {
                biased;
                () = self.resources.host_configuration_changed() => {}
                Ok(()) = live.changed() => {}
                () = env::sleep(pause) => {}
            }
        }
    }

    /// Returns the time until something is due. That is bounded, because a wakeup can be lost (A11).
    fn time_until_due(&self) -> Duration {
        let now = self.env.clock.monotonic();
        let due = self.absent_since.values().map(|since| *since + ABSENCE_MAX).chain(self.bindings_due_at);
        due.min().map_or(BINDINGS_KEPT_FOR, |due_at| due_at.saturating_sub(now))
    }

    async fn pass(&mut self, rollouts: &Rollouts) -> Result<(), StoreError> {
        let active = active_forwards(&self.store).await?;
        let live = self.store.shards().live_hosts().await?;
        self.resources.sync().await?;
        if !self.resources.host_configurations().contains_key(&self.id) {
            self.was_removed = true;
            self.resources.set_host_configuration(self.id, Some(&self.own)).await?;
        }
        self.remove_absent(&live).await?;
        let roster = Roster::new(self.resources.host_configurations(), &live);
        self.follow_forwards(&active, &roster, rollouts).await?;
        let now = self.env.clock.monotonic();
        let has_left = |host| !roster.configurations.contains_key(host);
        if self.roster.has_gaps || self.roster.configurations.keys().any(has_left) {
            self.bindings_due_at = Some(now + BINDINGS_KEPT_FOR);
        }
        self.roster = roster;
        self.was_removed = false;
        self.follow_notifications();
        if self.bindings_due_at.is_some_and(|due_at| due_at <= now) {
            self.purge_bindings().await?;
            self.bindings_due_at = None;
        }
        Ok(())
    }

    /// Deletes the configurations of the hosts that have had no heartbeat for [`ABSENCE_MAX`].
    async fn remove_absent(&mut self, live: &[HostId]) -> Result<(), StoreError> {
        let now = self.env.clock.monotonic();
        let earlier = std::mem::take(&mut self.absent_since);
        for host in self.resources.host_configurations().into_keys() {
            if host == self.id || live.contains(&host) {
                continue;
            }
            let since = earlier.get(&host).copied().unwrap_or(now);
            if now < since + ABSENCE_MAX {
                self.absent_since.insert(host, since);
            } else {
                self.resources.set_host_configuration(host, None).await?;
            }
        }
        Ok(())
    }

    /// Closes the forwards that no host of the new `roster` has, and replaces the tables that have just left it.
    async fn follow_forwards(
        &self,
        active: &[Generation],
        roster: &Roster,
        rollouts: &Rollouts,
    ) -> Result<(), StoreError> {
        for generation in active.iter().filter(|generation| !roster.may_have_forward(&generation.pack)) {
            rollouts.unconfigure(&generation.pack).await?;
        }
        for file in &self.forwards {
            // What an operator has activated or deactivated stays so until a host starts.
            let is_due = match active.iter().find(|generation| generation.pack == file.manifest.name) {
                Some(serving) => !roster.has_table(serving) && (self.was_removed || self.roster.has_table(serving)),
                None => self.was_removed,
            };
            if is_due {
                rollouts.stage(file.clone(), InstallMode::Active).await?;
            }
        }
        Ok(())
    }

    /// Makes a host without `[notifications]` store them for the destination of the newest host that has one.
    fn follow_notifications(&self) {
        let mut hosts = [&self.own].into_iter().chain(self.roster.configurations.values().rev());
        self.store.messages().set_notification_destination(hosts.find_map(|host| host.notifications.clone()));
    }

    async fn purge_bindings(&self) -> Result<(), StoreError> {
        self.resources.purge_stale_bindings(|name| !self.roster.may_have_destination(name)).await.map(drop)
    }
}

/// Returns the active generations that were made of `[forward.NAME]` tables.
async fn active_forwards(store: &Store) -> Result<Vec<Generation>, StoreError> {
    let mut forwards = Vec::new();
    for serving in store.packs().serving_generations().await?.into_iter().filter(|serving| serving.active) {
        if let Some(generation) = store.packs().generation(&serving.pack, serving.number).await?
            && parse_manifest(&generation.manifest).is_ok_and(|manifest| is_configured(&manifest))
        {
            forwards.push(generation);
        }
    }
    Ok(forwards)
}

/// Returns `true` for a forward that was generated from the configuration.
pub(super) fn is_configured(manifest: &Manifest) -> bool {
    manifest.forward.is_some() && manifest.version == CONFIGURED_VERSION
}
