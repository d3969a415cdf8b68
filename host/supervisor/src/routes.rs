//! Keeps the table by which intake finds a webhook's route in sync with the active generation of each pack.
//!
//! The reconciler calls [`Routes::update`] with what the store has. A generation's routes are *open* once they are in
//! the table, which they are unless its manifest is invalid or they conflict with another pack's. The other components
//! of the supervisor also get the active manifests from here.

use super::Supervisor;
use super::loader::GenerationKey;
use forebay_admission::{ActiveGeneration, RouteConflict, RouteTable};
use forebay_core::health::Finding;
use forebay_core::model::generation::Offer;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::tenant::TenantDirectory;
use forebay_store::{ServingGeneration, Store, StoreError};
use forebay_wasm::parse_manifest;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The sole writer of this host's route table.
pub(super) struct Routes {
    store: Store,
    table: RouteTable,
    tenants: TenantDirectory,
    state: Mutex<State>,
    /// The offers of the stored generations.
    offers: Mutex<BTreeMap<StoredGeneration, Arc<Offer>>>,
}

/// A generation with its digest, because a rewind can give its number to another pack file.
type StoredGeneration = (PackName, GenerationNumber, [u8; 32]);

#[derive(Default)]
struct State {
    /// Active generations from which the route table was last built.
    routed: Vec<GenerationKey>,
    /// The subset whose routes are open.
    open: Vec<ActiveGeneration>,
    /// Errors for active generations whose routes could not be opened.
    route_errors: Vec<String>,
}

impl Supervisor {
    /// Returns what the generations of `pack`, or of all packs, offer to applications.
    ///
    /// # Errors
    ///
    /// Fails if the database cannot be read.
    pub async fn offers(&self, pack: Option<&PackName>) -> Result<Vec<Arc<Offer>>, StoreError> {
        self.shared.routes.offers(pack).await
    }
}

impl Routes {
    pub(super) fn new(store: Store, table: RouteTable, tenants: TenantDirectory) -> Self {
        Self { store, table, tenants, state: Mutex::default(), offers: Mutex::default() }
    }

    /// Replaces the route table with the routes of the active generations.
    ///
    /// A pack whose routes conflict with an earlier pack's is skipped and reported through readiness. Other packs are
    /// unaffected.
    pub(super) async fn update(&self, serving: &[ServingGeneration]) -> Result<(), StoreError> {
        let active: Vec<GenerationKey> = serving
            .iter()
            .filter(|generation| generation.active)
            .map(|generation| (generation.pack.clone(), generation.number))
            .collect();
        if self.state.lock().routed == active {
            return Ok(());
        }
        let (mut routable, mut route_errors) = self.load_manifests(&active).await?;
        // Finding the culprit builds a table for each pack, so that is done only if there is one.
        if self.check_conflicts(&routable).is_err() {
            for generation in std::mem::take(&mut routable) {
                let pack = generation.pack.clone();
                routable.push(generation);
                if let Err(conflict) = self.check_conflicts(&routable) {
                    routable.pop();
                    route_errors.push(format!("cannot open routes for pack `{pack}`: {conflict}"));
                }
            }
        }
        self.table.replace(&self.tenants, &routable).expect("conflicting packs were skipped");
        for reason in &route_errors {
            tracing::error!(reason, "failed to open routes");
        }
        let mut state = self.state.lock();
        *state = State { routed: active, open: routable, route_errors };
        Ok(())
    }

    /// Returns the manifests of generations, and an error for each that is invalid. Those of open routes are not read again,
    /// so a deploy costs the same however many other packs there are.
    pub(super) async fn load_manifests(
        &self,
        keys: &[GenerationKey],
    ) -> Result<(Vec<ActiveGeneration>, Vec<String>), StoreError> {
        let open = self.open();
        let mut generations = Vec::new();
        let mut errors = Vec::new();
        for &(ref pack, number) in keys {
            if let Some(known) = open.iter().find(|known| known.number == number && known.pack == *pack) {
                generations.push(known.clone());
            } else if let Some(generation) = self.store.packs().generation(pack, number).await? {
                match parse_manifest(&generation.manifest) {
                    Ok(manifest) => {
                        generations.push(ActiveGeneration { pack: pack.clone(), number, manifest: Arc::new(manifest) })
                    }
                    Err(error) => {
                        errors.push(format!("cannot open routes for generation {number} of pack `{pack}`: {error}"))
                    }
                }
            }
        }
        Ok((generations, errors))
    }

    async fn offers(&self, pack: Option<&PackName>) -> Result<Vec<Arc<Offer>>, StoreError> {
        let is_selected = |name: &PackName| pack.is_none_or(|pack| pack == name);
        let active = self.open().into_iter().filter(|active| is_selected(&active.pack));
        let mut offers = Vec::from_iter(active.map(|active| Arc::new(Offer::new(&active.manifest, None))));
        let mut stored = self.store.packs().digests(pack).await?;
        stored.sort_unstable();
        self.offers.lock().retain(|key, _| !is_selected(&key.0) || stored.binary_search(key).is_ok());
        for key in stored {
            let cached = self.offers.lock().get(&key).cloned();
            if let Some(offer) = cached {
                offers.push(offer);
            } else if let Some(generation) = self.load_manifests(&[(key.0.clone(), key.1)]).await?.0.pop() {
                let offer = Arc::new(Offer::new(&generation.manifest, Some(generation.number)));
                self.offers.lock().insert(key, Arc::clone(&offer));
                offers.push(offer);
            }
        }
        offers.retain(|offer| !offer.inner_flows.is_empty() || !offer.schedules.is_empty());
        Ok(offers)
    }

    /// Checks that the given generations have no conflicting routes.
    pub(super) fn check_conflicts(&self, generations: &[ActiveGeneration]) -> Result<(), RouteConflict> {
        RouteTable::empty().replace(&self.tenants, generations)
    }

    /// Returns the active generations from which the table was last built, including those whose routes are not open.
    pub(super) fn routed(&self) -> Vec<GenerationKey> {
        self.state.lock().routed.clone()
    }

    /// Returns the generations with open routes.
    pub(super) fn open(&self) -> Vec<ActiveGeneration> {
        self.state.lock().open.clone()
    }

    /// Returns the generations with open routes that declare schedules.
    pub(super) fn scheduled(&self) -> Vec<ActiveGeneration> {
        self.state.lock().open.iter().filter(|generation| !generation.manifest.schedules.is_empty()).cloned().collect()
    }

    /// Reports each active generation whose routes could not be opened.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let remedy = "replace the pack, or run `forebay pack activate PACK@none`";
        self.state
            .lock()
            .route_errors
            .iter()
            .map(|error| Finding::critical("routes", error).with_remedy(remedy))
            .collect()
    }
}
