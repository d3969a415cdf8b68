//! Fixture helpers for pack generation tests.

use bytes::Bytes;
use forebay_core::model::generation::UnstartedRuns;

use super::*;

impl Fixture {
    pub(super) async fn stage(&self, digest: u8, component: Bytes) -> InstallOutcome {
        let (manifest, now) = ("[pack]".to_owned(), self.now());
        let manifest = crate::StoredManifest { text: manifest, ..Default::default() };
        self.store.packs().install(&pack(), [digest; 32], manifest, component, InstallMode::Staged, now).await.unwrap()
    }

    pub(super) async fn activate(&self, number: GenerationNumber) -> ActivateOutcome {
        self.store.packs().activate(&pack(), Some(number), None, UnstartedRuns::Move, self.now()).await.unwrap()
    }

    pub(super) async fn stages(&self) -> Vec<(u32, &'static str, u64)> {
        let statuses = self.store.packs().list_generations(Some(&pack())).await.unwrap();
        let row = |status: GenerationStatus| (status.generation.number.0, status.stage().as_str(), status.unfinished);
        statuses.into_iter().map(row).collect()
    }

    pub(super) async fn drain_generation(&self, from: GenerationNumber, target: DrainTarget) -> (u64, u64) {
        let drained = self.store.work().drain_generation(&pack(), from, target, self.now()).await.unwrap();
        (drained.rows, drained.remaining)
    }

    pub(super) async fn claim_on(&self, number: GenerationNumber) -> Vec<ClaimedWorkItem> {
        self.store.leases().claim(ClaimRequest { generations: vec![number], ..self.claim_request(10) }).await.unwrap()
    }
}

/// Returns a byte pattern that differs between chunks.
pub(super) fn patterned_bytes(bytes: u32) -> Bytes {
    (0..bytes).map(|index| u8::try_from(index / 7 % 251).unwrap()).collect()
}
