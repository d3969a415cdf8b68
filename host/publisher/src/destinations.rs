//! Registry of a host's destinations.
//!
//! This merges *configured* destinations from the host's configuration with *stored* ones, which are set through the
//! API and seen by all hosts on the database. A stored destination is either *owned* by one tenant, or shared by all,
//! as the configured ones are.
//!
//! The timeline queues messages in lanes, and claims the due ones for the publisher to send. A destination's *ordering*
//! mode decides which lane a message is in, so it is remembered even for a removed or invalid destination.
//!
//! Invariants:
//! - A configured destination overrides a stored one of the same name.
//! - Each host validates stored destinations by its own configuration rules. An invalid one is reported, and its
//!   messages wait on that host in their original order.
//! - The publisher learns of a destination before the timeline claims for it. Both receive complete snapshots.
//! - Notifications are hints; the store is also polled every second. The same poll updates the tenants' resources.
//! - The polling task restarts after a panic. If it is disabled, the host reports not ready, because its destinations
//!   may be stale.

mod effective;
mod settings;
mod stored_keys;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use forebay_api::{DestinationOrigin, DestinationStatus, MissingSecret};
use forebay_core::health::{self, Finding};
use forebay_core::model::destination::{DEFAULT_ORDERING, Destination, Destinations, OWNED_ORDERING};
use forebay_core::model::destination_lane::Ordering;
use forebay_core::model::names::{DestinationName, PackName, TenantName};
use forebay_core::model::pack::DeclaredDestination;
use forebay_core::model::url;
use forebay_platform::env::{self, TaskDisabled};
use forebay_platform::secrets::Secrets;
use forebay_sql::destination::Family;
use forebay_store::{DestinationRow, Store, StoreError};
use forebay_tenants::{ApiPreset, Tenants};
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

pub use self::effective::effective_schema;
pub use self::settings::{
    InFlightMax, KeyRule, RawDestination, SCHEMA, expand_preset, parse_destination, parse_destination_value,
};
pub use self::stored_keys::StoredKeys;
use crate::{Publisher, check_secret};

/// Upper bound on the delay before a change made on another host is noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Name of this module's findings.
const CHECK: &str = "destinations";

/// Returns a warning if the host lacks the resources for the given number of destinations.
pub type CapacityCheck = Arc<dyn Fn(usize) -> Option<String> + Send + Sync + 'static>;

/// Dependencies of a [`DestinationRegistry`].
#[derive(Clone)]
pub struct DestinationDeps {
    /// Destinations from the configuration.
    pub configured: Destinations,
    /// The configured tenants, for which the secrets of shared destinations are checked.
    pub configured_tenants: Vec<TenantName>,
    /// Host-wide limits that stored destinations are validated against.
    pub in_flight_max: InFlightMax,
    /// Resource check for the total number of destinations.
    pub check_capacity: CapacityCheck,
    /// Source of signing secrets.
    pub secrets: Secrets,
    /// Source of stored destinations.
    pub store: Store,
    /// Per-tenant configuration, which the registry keeps in sync with the store.
    pub tenants: Tenants,
}

/// The current destinations of a host. Clones share state.
#[derive(Clone)]
pub struct DestinationRegistry {
    shared: Arc<Shared>,
}

struct Shared {
    /// Number of upcoming reloads that will panic.
    #[cfg(test)]
    injected_panics: std::sync::atomic::AtomicU32,
    deps: DestinationDeps,
    current: watch::Sender<Arc<Destinations>>,
    poll_state: Mutex<PollState>,
    /// Set once the polling task has been disabled.
    disabled: OnceLock<TaskDisabled>,
}

#[derive(Default)]
struct PollState {
    /// The revision up to which changes have been applied. It is that of the *resource cache*, the host's copy of the
    /// tenants' settings and credentials, which also tracks which destinations have changed.
    revision: u64,
    /// Errors already logged, to avoid repeating them.
    logged_errors: BTreeMap<DestinationName, String>,
}

impl DestinationRegistry {
    /// Creates a registry and loads the stored destinations.
    ///
    /// # Errors
    ///
    /// Fails if the stored destinations cannot be read.
    pub async fn open(deps: DestinationDeps) -> Result<Self, StoreError> {
        let current = watch::Sender::new(Arc::new(deps.configured.clone()));
        let registry = Self {
            shared: Arc::new(Shared {
                #[cfg(test)]
                injected_panics: 0.into(),
                deps,
                current,
                poll_state: Mutex::default(),
                disabled: OnceLock::new(),
            }),
        };
        registry.refresh(None).await?;
        Ok(registry)
    }

    /// Returns the per-tenant configuration.
    pub fn tenants(&self) -> &Tenants {
        &self.shared.deps.tenants
    }

    /// Returns a receiver of the current and all future snapshots.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Destinations>> {
        self.shared.current.subscribe()
    }

    /// Propagates changes from the store to `publisher` and then to subscribers, until `stop` is cancelled.
    pub async fn run(self, publisher: Publisher, stop: CancellationToken) {
        self.run_supervised(Some(publisher), stop, env::RESTART_DELAY).await;
    }

    /// Returns a critical finding if the polling task has been disabled.
    pub fn check_polling(&self) -> Option<Finding> {
        let detail = format!("destination changes are no longer applied: {}", self.shared.disabled.get()?);
        Some(Finding::critical(CHECK, detail).with_remedy("check the log and restart the host"))
    }

    async fn run_supervised(self, publisher: Option<Publisher>, stop: CancellationToken, restart_delay: Duration) {
        let task = || self.clone().poll_loop(publisher.clone(), stop.clone());
        if let Err(disabled) = env::restart_on_panic("destinations", restart_delay, &stop, task).await {
            tracing::error!(error = %disabled, "destination polling stopped");
            // The task is disabled at most once.
            let _ = self.shared.disabled.set(disabled);
        }
    }

    async fn poll_loop(self, publisher: Option<Publisher>, stop: CancellationToken) {
        let mut changes = self.shared.deps.store.subscribe_resources();
        while !stop.is_cancelled() {
            changes.mark_unchanged();
            if let Err(error) = self.refresh(publisher.as_ref()).await {
                tracing::warn!(%error, "failed to load destinations and credentials; keeping the previous ones");
            }
            tokio::select! {
                () = stop.cancelled() => {}
                Ok(()) = changes.changed() => {}
                () = self.shared.deps.store.pause(POLL_INTERVAL) => {}
            }
        }
    }

    /// Returns `true` if `name` is defined in the configuration.
    pub fn is_configured(&self, name: &DestinationName) -> bool {
        self.shared.deps.configured.get(name).is_some()
    }

    /// Validates a document and returns the destination along with any warnings.
    ///
    /// # Errors
    ///
    /// Fails if the document is invalid, or if no tenant has a usable signing secret.
    pub fn check(&self, name: &DestinationName, document: &str) -> Result<(Destination, Vec<String>), Vec<String>> {
        let DestinationDeps { in_flight_max, check_capacity, .. } = &self.shared.deps;
        let destination = parse_destination(name, document, *in_flight_max)?;
        let mut warnings = Vec::from_iter(self.missing_secrets(&destination).into_iter().map(|secret| secret.reason));
        // There is one warning for each tenant that lacks the secret. It is an error only if nobody could send.
        if !warnings.is_empty() && (name.is_owned() || warnings.len() == self.shared.deps.configured_tenants.len()) {
            return Err(vec![warnings.swap_remove(0)]);
        }
        let current = self.shared.current.borrow();
        // The destination counts once, whether it is new or replaces one.
        if !name.is_owned() {
            warnings.extend(check_capacity(current.shared().count() + usize::from(current.get(name).is_none())));
        }
        Ok((destination, warnings))
    }

    /// Returns the ordering in a stored row, or the current ordering if the row's is not recognized.
    pub fn ordering(&self, row: &DestinationRow) -> Ordering {
        if row.name.is_owned() {
            return OWNED_ORDERING;
        }
        let current = || self.shared.current.borrow().ordering_of(&row.name);
        settings::parse_ordering(&row.document).unwrap_or_else(current)
    }

    /// Returns the destinations of `owner`, or the shared ones, in name order. Reads from the store.
    ///
    /// # Errors
    ///
    /// Fails if the stored destinations cannot be read.
    pub async fn statuses(&self, owner: Option<&TenantName>) -> Result<Vec<DestinationStatus>, StoreError> {
        let DestinationDeps { configured, store, .. } = &self.shared.deps;
        let mut rows = BTreeMap::new();
        if owner.is_none() {
            for destination in configured.values() {
                rows.insert(destination.name.clone(), None);
            }
        }
        rows.extend(store.destinations().list(owner).await?.into_iter().map(|row| (row.name.clone(), Some(row))));
        Ok(rows.into_iter().map(|(name, row)| self.status(name, row.as_ref())).collect())
    }

    /// Runs [`check`] on the shared destinations, and looks for those that packs emit to, which `referenced` lists.
    ///
    /// # Errors
    ///
    /// Fails if the stored destinations cannot be read.
    pub async fn findings(&self, referenced: Vec<(PackName, DeclaredDestination)>) -> Result<Vec<Finding>, StoreError> {
        let DestinationDeps { configured, configured_tenants, in_flight_max, secrets, store, .. } = &self.shared.deps;
        let stored = store.destinations().list(None).await?;
        let mut findings = check(configured, &stored, *in_flight_max, configured_tenants, secrets);
        findings.extend(self.check_notifications());
        let current = self.shared.current.borrow();
        for (pack, declared) in referenced.into_iter().filter(|(_, declared)| current.get(&declared.name).is_none()) {
            let detail = format!("pack `{pack}` emits to unknown destination `{}`", declared.name);
            let remedy =
                format!("its messages are queued until you run: {}", ApiPreset::creation_command(&declared, None));
            findings.push(Finding::warning(CHECK, detail).with_remedy(remedy));
        }
        Ok(findings)
    }

    /// Returns the destination of this host's notifications, if it sends any.
    pub fn notification_destination(&self) -> Option<DestinationName> {
        self.shared.deps.store.messages().notification_destination()
    }

    /// Returns why this host cannot deliver signed notifications, if it stores any.
    pub fn check_notifications(&self) -> Option<Finding> {
        const NAME: &str = "notifications";
        let DestinationDeps { configured_tenants, secrets, .. } = &self.shared.deps;
        let name = self.notification_destination()?;
        let current = Arc::clone(&self.shared.current.borrow());
        let Some(destination) = current.get(&name).filter(|destination| destination.http().is_some()) else {
            let detail = format!("`notifications.destination` is `{name}`, but there is no such HTTP destination");
            let remedy = format!("they wait until you run: forebay destination set {name} url=URL secret=NAME");
            return Some(Finding::failure(NAME, detail).with_remedy(remedy));
        };
        if destination.signing_secret().is_none() {
            let detail = format!("destination `{name}` has no `secret`, so its receiver cannot verify them");
            return Some(Finding::warning(NAME, detail).with_remedy("give it one"));
        }
        // Notifications tell the operator's application about runs and connections. Those about a tenant are sent under
        // a reserved tenant name, its *notifier*, to which no tenant's own secret applies. Checking one notifier
        // therefore checks them all.
        let reason = check_secret(destination, &configured_tenants.first()?.notifier(), secrets).err()?;
        Some(Finding::failure(NAME, reason).with_remedy("put the secret into the secrets directory, for all tenants"))
    }

    /// Describes a destination that is configured, has a stored `row`, or both.
    pub fn status(&self, name: DestinationName, row: Option<&DestinationRow>) -> DestinationStatus {
        let DestinationDeps { configured, in_flight_max, .. } = &self.shared.deps;
        let (origin, destination, error) = match (configured.get(&name), row.filter(|row| !row.removed)) {
            (Some(destination), set) => {
                let error = "also set through the API, but this host's configuration file takes precedence";
                (DestinationOrigin::Configuration, Some(destination.clone()), set.map(|_| error.to_owned()))
            }
            (None, Some(row)) => match parse_destination(&name, &row.document, *in_flight_max) {
                Ok(destination) => (DestinationOrigin::Set, Some(destination), None),
                Err(problems) => (DestinationOrigin::Set, None, Some(problems.join("; "))),
            },
            (None, None) => (DestinationOrigin::Removed, None, None),
        };
        let own_keys = row.filter(|row| row.name.is_owned()).and_then(|row| StoredKeys::parse(&row.document));
        DestinationStatus {
            name,
            origin,
            version: row.map(|row| row.version),
            settings: destination.as_ref().map(effective::settings),
            operator_keys: own_keys.unwrap_or_default().operator_keys(),
            stored_settings: error.as_ref().and(row).and_then(|row| redact_settings(&row.document)),
            error,
            missing_secrets: destination.iter().flat_map(|destination| self.missing_secrets(destination)).collect(),
            pending: None,
            created_at: row.map(|row| row.created_at),
            changed_at: row.map(|row| row.changed_at),
        }
    }

    fn missing_secrets(&self, destination: &Destination) -> Vec<MissingSecret> {
        let DestinationDeps { configured_tenants, secrets, .. } = &self.shared.deps;
        let owner = destination.name.owner();
        let senders = if owner.is_some() { owner.as_slice() } else { configured_tenants.as_slice() };
        let mut missing = Vec::new();
        for tenant in senders {
            if let Err(error) = check_secret(destination, tenant, secrets) {
                missing.push(MissingSecret { tenant: tenant.clone(), reason: error.to_string() });
            }
        }
        missing
    }

    /// Returns the destinations as they are stored now, even if another host has only just changed them.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn latest(&self, publisher: &Publisher) -> Result<Arc<Destinations>, StoreError> {
        self.refresh(Some(publisher)).await?;
        Ok(Arc::clone(&self.shared.current.borrow()))
    }

    /// Applies the stored destinations that have changed.
    async fn refresh(&self, publisher: Option<&Publisher>) -> Result<(), StoreError> {
        let store = &self.shared.deps.store;
        let mut poll_state = self.shared.poll_state.lock().await;
        let resources = self.tenants().resources();
        resources.sync().await?;
        let mut revision = poll_state.revision;
        let changed = resources.changed_destinations(&mut revision);
        if revision == poll_state.revision {
            return Ok(());
        }
        let previous = Arc::clone(&self.shared.current.borrow());
        // `changed` is `None` if the cache cannot tell what has changed. The shared destinations are read again unless
        // only tenants' own ones have changed. That read is witnessed, so the result may be cached.
        let mut destinations = match &changed {
            Some(names) if names.iter().all(DestinationName::is_owned) => Destinations::clone(&previous),
            Some(_) | None => self.merge(store.destinations().witnessed().await?, &mut poll_state.logged_errors),
        };
        // Owned destinations can be many, so the previous ones are kept, and only those that have changed are replaced.
        // Without a list of changes, all are taken from the cache.
        if changed.is_some() {
            destinations.copy_owned_from(&previous);
        }
        for name in changed.unwrap_or_else(|| resources.owned_destinations()).iter().filter(|name| name.is_owned()) {
            match resources.owned_destination(name, |document| self.parse_or_log(name, document)) {
                Some(destination) => destinations.insert(destination),
                // It is removed or invalid. All owned destinations have the same ordering, so none is remembered.
                None => destinations.remove(name, DEFAULT_ORDERING),
            }
        }
        self.apply(destinations, publisher);
        poll_state.revision = revision;
        Ok(())
    }

    fn parse_or_log(&self, destination: &DestinationName, document: &str) -> Option<Destination> {
        match parse_destination(destination, document, self.shared.deps.in_flight_max) {
            Ok(parsed) => Some(parsed),
            Err(problems) => {
                tracing::error!(%destination, error = problems.join("; "), "ignoring stored destination");
                None
            }
        }
    }

    /// Merges stored rows into the configured destinations, logging each new error once.
    fn merge(&self, rows: Vec<DestinationRow>, logged_errors: &mut BTreeMap<DestinationName, String>) -> Destinations {
        #[cfg(test)]
        tests::inject_panic(&self.shared.injected_panics);
        let DestinationDeps { configured, in_flight_max, .. } = &self.shared.deps;
        let mut destinations = configured.clone();
        let mut errors = BTreeMap::new();
        for row in rows {
            if configured.get(&row.name).is_some() {
                if !row.removed {
                    errors.insert(row.name.clone(), duplicate_warning(&row.name).to_string());
                }
                continue;
            }
            match parse_destination(&row.name, &row.document, *in_flight_max) {
                Ok(destination) if row.removed => destinations.remove(&row.name, destination.ordering),
                Ok(destination) => destinations.insert(destination),
                Err(problems) => {
                    // Retain the ordering so that pending messages stay in their lanes.
                    destinations.remove(&row.name, self.ordering(&row));
                    errors.insert(row.name.clone(), problems.join("; "));
                }
            }
        }
        for (destination, error) in errors.iter().filter(|(name, error)| logged_errors.get(*name) != Some(*error)) {
            tracing::error!(%destination, error = error, "ignoring stored destination");
        }
        *logged_errors = errors;
        destinations
    }

    fn apply(&self, destinations: Destinations, publisher: Option<&Publisher>) {
        if **self.shared.current.borrow() == destinations {
            return;
        }
        if let Some(publisher) = publisher {
            publisher.set_destinations(&destinations);
        }
        tracing::info!(destinations = destinations.len(), "destinations updated");
        self.shared.current.send_replace(Arc::new(destinations));
    }
}

/// Checks that the `stored` destinations are usable on this host, and that `tenants` have the signing secrets of those
/// and of the `configured` ones.
pub fn check(
    configured: &Destinations,
    stored: &[DestinationRow],
    in_flight_max: InFlightMax,
    tenants: &[TenantName],
    secrets: &Secrets,
) -> Vec<Finding> {
    let mut findings: Vec<Finding> =
        configured.values().filter_map(|destination| secret_finding(destination, tenants, secrets)).collect();
    for DestinationRow { name, document, .. } in stored.iter().filter(|row| !row.removed) {
        if configured.get(name).is_some() {
            findings.push(duplicate_warning(name));
            continue;
        }
        match parse_destination(name, document, in_flight_max) {
            Ok(destination) => findings.extend(secret_finding(&destination, tenants, secrets)),
            Err(problems) => {
                let detail = format!("destination `{name}` is invalid on this host: {}", problems.join("; "));
                let remedy = "its messages wait until you fix it with `forebay destination set`";
                findings.push(Finding::warning(CHECK, detail).with_remedy(remedy));
            }
        }
    }
    findings
}

/// Reports whether `tenants` have the signing secret of `destination`. Returns `None` if it needs none.
fn secret_finding(destination: &Destination, tenants: &[TenantName], secrets: &Secrets) -> Option<Finding> {
    destination.signing_secret()?;
    let lookups = tenants.iter().map(|tenant| (tenant, check_secret(destination, tenant, secrets)));
    Some(health::check_secret(format_args!("destination `{}`", destination.name), lookups))
}

/// Returns the keys of a stored `document` that may be invalid, without the parts of its URL that may be secret.
fn redact_settings(document: &str) -> Option<BTreeMap<String, Value>> {
    let mut keys = BTreeMap::from_iter(StoredKeys::parse(document)?.values);
    if let Some(Value::String(text)) = keys.get_mut("url") {
        match url::parse(text) {
            Ok(url) => *text = forebay_api::redact_url(&url),
            // A database's login is a credential, and so is not in its URL.
            Err(_) if Family::of_url(text).is_some() && !text.contains('@') => {}
            Err(_) => "…".clone_into(text),
        }
    }
    Some(keys)
}

fn duplicate_warning(name: &DestinationName) -> Finding {
    let detail = format!(
        "destination `{name}` is defined both in the configuration and through the API; this host uses the configuration"
    );
    Finding::warning(CHECK, detail)
        .with_remedy(format_args!("run `forebay destination delete {name}`, or remove it from the file"))
}

#[cfg(test)]
mod tests;
