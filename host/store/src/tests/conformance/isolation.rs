//! Tenants and packs that use the same names do not affect each other.
//!
//! All engines share the predicates that keep them apart, so these tests need only SQLite.

use forebay_core::model::connection::StorageScope;
use forebay_core::model::erasure_key::ErasureKey;
use forebay_core::model::flow::FlowChanges;
use forebay_core::model::generation::UnstartedRuns;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::origin::RunOrigin;
use forebay_core::model::pack::Coalescing;
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::tags::Tags;

use super::execution::Execution;
use super::flows::{done_with, input};
use super::records::set;
use super::*;

/// The name of every route, source, schedule and tag.
const NAME: &str = "same";

struct Owner {
    tenant: TenantName,
    pack: PackName,
}

impl Owner {
    async fn deliver(&self, fixture: &Fixture) -> WorkItemId {
        let event = fixture.event(&format!("{:?}", fixture.entropy()), Some(NAME), "");
        let id = event.work_item_id;
        let webhook = Webhook {
            tenant: self.tenant.clone(),
            pack: self.pack.clone(),
            route: NAME.parse().unwrap(),
            coalescing: Coalescing::LatestBySource,
            ..fixture.webhook(vec![event])
        };
        fixture.store.work().enqueue(webhook).await.unwrap();
        id
    }

    /// Delivers an event, and tries to claim its run.
    async fn begin(&self, fixture: &Fixture) -> Option<ClaimedWorkItem> {
        let only = Some(self.deliver(fixture).await);
        let request = ClaimRequest { pack: self.pack.clone(), only, ..fixture.claim_request(1) };
        fixture.store.leases().claim(request).await.unwrap().pop()
    }

    async fn complete_with(&self, fixture: &Fixture, changes: FlowChanges) -> WorkItemId {
        let item = self.begin(fixture).await.unwrap();
        let disposition = done_with(Vec::new(), FlowChanges { input: Some(input()), ..changes });
        assert_eq!(fixture.finish(&item, disposition).await, FinishOutcome::Applied);
        item.id
    }

    async fn record_tick(&self, fixture: &Fixture) {
        let tick = RecordedTick { at: START, cadence: "daily".to_owned() };
        fixture.store.schedules().record_ticks(vec![(self.cursor_id(), tick)]).await.unwrap();
    }

    async fn schedule(&self, fixture: &Fixture) -> Option<ScheduleStatus> {
        let id = self.cursor_id();
        fixture.store.schedules().list(vec![(id.clone(), id.scope.clone())]).await.unwrap().remove(&id)
    }

    fn cursor_id(&self) -> crate::CursorId {
        ScheduleId { tenant: self.tenant.clone(), pack: self.pack.clone(), name: NAME.parse().unwrap() }.into()
    }

    fn record_id(&self, kind: RecordKind) -> RecordId {
        RecordId {
            tenant: self.tenant.clone(),
            pack: self.pack.clone(),
            kind,
            key: NAME.to_owned(),
            scope: StorageScope::Tenant,
        }
    }
}

/// The second owner differs from the first in its tenant, and the third in its pack.
async fn start_with_owners() -> (Fixture, [Owner; 3]) {
    let fixture = start().await;
    let owners = [("acme", "github"), ("globex", "github"), ("acme", "shop")]
        .map(|(tenant, pack)| Owner { tenant: tenant.parse().unwrap(), pack: pack.parse().unwrap() });
    let packs = fixture.store.packs();
    packs.ensure_tenants(std::slice::from_ref(&owners[1].tenant), START).await.unwrap();
    let manifest = StoredManifest { text: "[pack]".to_owned(), ..Default::default() };
    packs.install(&owners[2].pack, [2; 32], manifest, "\0asm".into(), InstallMode::Active, START).await.unwrap();
    (fixture, owners)
}

fn creation(kind: &'static str, tenant: Option<&TenantName>, name: &str) -> ResourceChange {
    let key = ResourceKey::new(kind, tenant, name);
    ResourceChange { key, op: ResourceOp::Set("{}".to_owned()), expected: None, count_max: None, now: START }
}

async fn assert_applied(fixture: &Fixture, change: ResourceChange) {
    let outcome = fixture.store.resources().change(change).await.unwrap();
    assert!(matches!(outcome, ResourceOutcome::Applied(_)), "{outcome:?}");
}

#[tokio::test]
async fn change_of_a_resource_spares_its_namesakes() {
    let (fixture, [own, other, _]) = start_with_owners().await;
    for (kind, tenant) in [("secret", Some(&other.tenant)), ("secret", None), ("binding", Some(&own.tenant))] {
        assert_applied(&fixture, creation(kind, tenant, NAME)).await;
    }
    let namesakes = fixture.store.resources().since(0).await.unwrap().changed;
    assert_eq!(namesakes.len(), 3);
    let change = creation("secret", Some(&own.tenant), NAME);
    for op in [change.op.clone(), ResourceOp::Set("[]".to_owned()), ResourceOp::Remove, ResourceOp::Purge] {
        assert_applied(&fixture, ResourceChange { op: op.clone(), ..change.clone() }).await;
        let mut stored = fixture.store.resources().since(0).await.unwrap().changed;
        stored.retain(|resource| resource.key != change.key);
        assert_eq!(stored, namesakes, "{op:?}");
    }
}

#[tokio::test]
async fn resources_are_limited_for_each_tenant_and_kind() {
    let (fixture, [own, other, _]) = start_with_owners().await;
    for (kind, owner, name) in [("secret", &own, "a"), ("secret", &other, "b"), ("binding", &own, "c")] {
        let limited = |name| ResourceChange { count_max: Some(1), ..creation(kind, Some(&owner.tenant), name) };
        assert_applied(&fixture, limited(name)).await;
        assert_eq!(fixture.store.resources().change(limited("more")).await.unwrap(), ResourceOutcome::TooMany);
    }
}

#[tokio::test]
async fn destinations_are_listed_only_for_their_owner() {
    let (fixture, [own, other, _]) = start_with_owners().await;
    let cases = [(None, "same"), (Some(&own.tenant), "acme.same"), (Some(&other.tenant), "globex.same")];
    for (tenant, _) in cases {
        assert_applied(&fixture, creation(DESTINATION_KIND, tenant, NAME)).await;
        assert_applied(&fixture, creation("secret", tenant, NAME)).await;
    }
    for (tenant, name) in cases {
        let rows = fixture.store.destinations().list(tenant).await.unwrap();
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.name.as_str())), [name]);
    }
}

#[tokio::test]
async fn feed_has_only_the_changes_and_accepts_only_the_cursors_of_its_owner() {
    let (fixture, owners) = start_with_owners().await;
    for (owner, value) in owners.iter().zip(["1", "2", "3"]) {
        let item = owner.begin(&fixture).await.unwrap();
        Execution::load(&fixture, item).await.start([set(NAME, value)]).suspend().await;
    }
    let records = fixture.store.records();
    let prefixes = owners.map(|owner| owner.record_id(RecordKind::Shared));
    for (prefix, value) in prefixes.iter().zip(["1", "2", "3"]) {
        let page = records.changes(prefix, ChangeCursor::default(), 9).await.unwrap().unwrap();
        let values = Vec::from_iter(page.items.into_iter().map(|change| change.value));
        assert_eq!(values, [forebay_api::RawJson::exact(value.as_bytes())]);
        for reader in &prefixes {
            let next = records.changes(reader, page.cursor.parse().unwrap(), 9).await.unwrap();
            assert_eq!(next.is_some(), reader == prefix, "{reader:?} with the cursor of {prefix:?}");
        }
    }
}

#[tokio::test]
async fn erasure_selects_no_run_of_another_tenant() {
    let (fixture, [own, other, _]) = start_with_owners().await;
    fixture.store.tenants().directory().set_erasure_key(ErasureKey::derive([7; 32]));
    let tagged = || FlowChanges { tags: Tags::decode(NAME.as_bytes()), ..FlowChanges::default() };
    let foreign = other.complete_with(&fixture, tagged()).await;
    let of_tenant = || EventFilter { tenant: Some(tenant()), ..EventFilter::default() };
    for (selector, is_own_erased) in [
        (ErasureSelector::Search(Box::new(EventFilter { key: Some(NAME.to_owned()), ..of_tenant() })), true),
        (ErasureSelector::Search(Box::new(EventFilter { tag: Some(NAME.to_owned()), ..of_tenant() })), true),
        (ErasureSelector::Run(Some(tenant()), foreign), false),
    ] {
        let run = own.complete_with(&fixture, tagged()).await;
        fixture.store.retention().begin_erasure(&selector).await.unwrap();
        while fixture.store.retention().advance_erasures().await.unwrap() != ErasureRound::Idle {
            fixture.advance(Duration::from_secs(1));
        }
        for (id, is_erased) in [(run, is_own_erased), (foreign, false)] {
            assert_eq!(fixture.store.queries().work_item(id).await.unwrap().is_none(), is_erased, "{selector:?}");
        }
    }
}

#[tokio::test]
async fn release_neither_frees_nor_forgets_the_held_runs_of_others() {
    let (fixture, owners) = start_with_owners().await;
    fixture.store.tenants().directory().set_hold(true);
    for owner in &owners {
        assert_eq!(owner.begin(&fixture).await, None);
    }
    fixture.store.tenants().directory().set_hold(false);
    for Owner { tenant, pack } in owners {
        let request = ClaimRequest { pack: pack.clone(), ..fixture.claim_request(9) };
        assert_eq!(fixture.store.leases().claim(request.clone()).await.unwrap(), []);
        fixture.store.work().resume_postponed(PostponedRuns { tenant, pack, origin: RunOrigin::Route }).await.unwrap();
        assert_eq!(fixture.store.leases().claim(request).await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn removal_of_a_pack_spares_the_generations_records_and_ticks_of_others() {
    let (fixture, [kept, _, removed]) = start_with_owners().await;
    for owner in [&kept, &removed] {
        let record = Record { value: "1".into(), version: 0, updated_at: START, expire_at: None };
        let state = Some((owner.record_id(RecordKind::State), Some(record)));
        // A run of its own would keep the removed pack.
        kept.complete_with(&fixture, FlowChanges { state, ..FlowChanges::default() }).await;
        owner.record_tick(&fixture).await;
    }
    let packs = fixture.store.packs();
    packs.activate(&removed.pack, None, None, UnstartedRuns::Keep, START).await.unwrap();
    assert!(packs.remove(&removed.pack, START).await.unwrap());
    packs.purge_generations(LEASE, Duration::ZERO, &mut ClosedGenerations::default(), START).await.unwrap();
    while packs.purge_removed(LEASE, 8, START).await.unwrap() {}

    for (owner, is_kept) in [(&kept, true), (&removed, false)] {
        let is_open = packs.generations(&owner.pack).await.unwrap().iter().any(|row| row.closed_at.is_none());
        let state = fixture.store.records().get(&owner.record_id(RecordKind::State), START).await.unwrap();
        assert_eq!([is_open, state.is_some(), owner.schedule(&fixture).await.is_some()], [is_kept; 3]);
    }
}

#[tokio::test]
async fn blocked_tick_holds_back_only_its_own_schedule() {
    let (fixture, owners) = start_with_owners().await;
    for owner in &owners {
        owner.record_tick(&fixture).await;
        for is_blocked in [false, true] {
            owner.deliver(&fixture).await;
            assert_eq!(owner.schedule(&fixture).await.unwrap().has_blocked_tick, is_blocked);
        }
    }
}

#[tokio::test]
async fn budget_is_shared_by_tenants_but_not_by_packs() {
    let (fixture, owners) = start_with_owners().await;
    for (owner, claimed) in owners.into_iter().zip([1, 0, 1]) {
        owner.deliver(&fixture).await;
        let request = ClaimRequest { pack: owner.pack, budget: Some(1), ..fixture.claim_request(9) };
        assert_eq!(fixture.store.leases().claim(request).await.unwrap().len(), claimed);
    }
}
