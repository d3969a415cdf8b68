//! Sharing claims between tenants.

use forebay_core::model::names::TenantName;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::backlog::BacklogShape;
use super::measure::start_measured;
use super::*;

fn name(text: &str) -> TenantName {
    text.parse().unwrap()
}

async fn claim(fixture: &Fixture, shares: &TenantShares, rows_max: u32) -> Vec<ClaimedWorkItem> {
    fixture
        .store
        .leases()
        .claim(ClaimRequest { shares: shares.clone(), ..fixture.claim_request(rows_max) })
        .await
        .unwrap()
}

fn count(items: &[ClaimedWorkItem], tenant: &str) -> usize {
    items.iter().filter(|item| item.tenant.as_str() == tenant).count()
}

#[apply(all_engines)]
#[tokio::test]
async fn quiet_tenant_is_in_next_claim_despite_backlog() {
    let (fixture, shares) = (start().await, TenantShares::default());
    fixture.enqueue_for("busy", QueueClass::Default, 100).await;
    fixture.enqueue_for("noisy", QueueClass::Default, 100).await;
    claim(&fixture, &shares, 4).await;
    for quiet in ["a", "c", "z"] {
        fixture.enqueue_for(quiet, QueueClass::Default, 1).await;
        let claimed = claim(&fixture, &shares, 4).await;
        assert_eq!((claimed.len(), count(&claimed, quiet)), (4, 1), "{quiet}");
    }
}

/// Using more queue classes does not increase a share.
#[apply(all_engines)]
#[tokio::test]
async fn shares_follow_weights_at_any_claim_size() {
    let fixture = start().await;
    for class in QueueClass::ALL {
        fixture.enqueue_for("a", class, 40).await;
    }
    fixture.enqueue_for("b", QueueClass::Default, 100).await;
    fixture.enqueue_for("c", QueueClass::Default, 100).await;
    let shares = TenantShares::new(&[(name("b"), 3), (name("c"), 2)].into_iter().collect());
    for rows_max in [1, 5, 30] {
        let mut claimed = Vec::new();
        for _ in 0..30 / rows_max {
            claimed.extend(claim(&fixture, &shares, rows_max).await);
        }
        assert_eq!(["a", "b", "c"].map(|tenant| count(&claimed, tenant)), [5, 15, 10], "{rows_max} per claim");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn time_used_without_competition_is_not_held_against_a_tenant() {
    let (fixture, shares) = (start().await, TenantShares::default());
    fixture.enqueue_for("a", QueueClass::Default, 20).await;
    claim(&fixture, &shares, 1).await;
    shares.charge(&name("a"), Duration::from_secs(3_600));
    claim(&fixture, &shares, 1).await;
    fixture.enqueue_for("b", QueueClass::Default, 20).await;
    assert_eq!(count(&claim(&fixture, &shares, 8).await, "a"), 4);
}

#[apply(all_engines)]
#[tokio::test]
async fn search_for_tenants_continues_across_claims() {
    let (fixture, shares) = (start().await, TenantShares::default());
    add_tenants(&fixture, 20, 50).await;
    let mut served = std::collections::BTreeSet::new();
    for _ in 0..5 {
        served.extend(claim(&fixture, &shares, 24).await.into_iter().map(|item| item.tenant));
    }
    assert_eq!(served.len(), 20);
}

/// Each claimer's state is constantly outdated by the other.
#[apply(all_engines)]
#[tokio::test]
async fn random_claims_are_full_and_ordered_within_each_tenant() {
    let fixture = start().await;
    let rng = &mut StdRng::seed_from_u64(1);
    let names = ["a", "a-b", "a0", "a_b", "ab", "b", "c", "d"];
    let heavy = names.into_iter().map(|text| (name(text), 1_000)).collect();
    let claimers = [TenantShares::default(), TenantShares::new(&heavy)];
    let bulk = QueueClasses::from_slice(&[QueueClass::Bulk]);
    let shapes = [(QueueClasses::ALL, QueueClasses::NONE), (QueueClasses::ALL, bulk), (bulk, QueueClasses::NONE)];
    let mut ready = Vec::new();
    for step in 0..100 {
        for _ in 0..if step % 50 < 20 { 2 } else { 0 } {
            let (tenant, class) = (*names.choose(rng).unwrap(), *QueueClass::ALL.choose(rng).unwrap());
            let ids = fixture.enqueue_for(tenant, class, *[1, 2, 5, 35].choose(rng).unwrap()).await;
            ready.extend(ids.into_iter().map(|id| (name(tenant), class, id)));
            fixture.advance(Duration::from_millis(1));
        }
        let ((classes, preference), rows_max) = (*shapes.choose(rng).unwrap(), *[1, 3, 8, 40].choose(rng).unwrap());
        let shares = claimers.choose(rng).unwrap().clone();
        let request = ClaimRequest { classes, preference, shares, ..fixture.claim_request(rows_max) };
        let claimed = fixture.store.leases().claim(request).await.unwrap();
        let eligible = ready.iter().filter(|(_, class, _)| classes.contains(*class)).count();
        assert_eq!(claimed.len(), eligible.min(rows_max as usize), "step {step}");
        for item in claimed {
            let tier = if ready.iter().any(|(_, class, _)| preference.contains(*class)) { preference } else { classes };
            let first = ready.iter().position(|(name, class, _)| *name == item.tenant && tier.contains(*class));
            assert_eq!(ready.remove(first.unwrap()).2, item.id, "step {step}");
        }
    }
    fixture.assert_counters_match().await;
}

/// Gives each of `tenants` new tenants `rows` ready rows.
async fn add_tenants(fixture: &Fixture, tenants: u32, rows: u32) {
    let mut raw = RawConnection::open(fixture).await;
    let tenant = format!("10000 + n % {tenants}");
    raw.add_backlog_in(&tenant, BacklogShape::ManyLanes, tenants * rows).await;
    raw.close().await;
}

#[apply(all_but_oceanbase)]
#[tokio::test]
async fn claim_cost_is_independent_of_tenants_and_their_backlogs() {
    compare_claim_costs(2_500, 1_000).await;
}

async fn compare_claim_costs(many_tenants: u32, many_rows: u32) {
    // Ten claims search about 650 tenants. With fewer, the search ends early and costs less than its bound.
    for sizes in [[(1_000, 2), (many_tenants, 2)], [(3, 300), (3, many_rows)]] {
        let mut costs = Vec::new();
        for (tenants, rows) in sizes {
            let fixture = start_measured().await;
            add_tenants(&fixture, tenants, rows).await;
            costs.push(fixture.highest_claim_cost(10).await);
        }
        assert!(costs[1] * 20 <= costs[0] * 21, "(tenants, rows each) of {sizes:?} cost {costs:?}");
    }
}

mod extended {
    use super::*;

    #[apply(all_but_oceanbase)]
    #[tokio::test]
    async fn claim_cost_is_the_same_with_ten_thousand_tenants() {
        compare_claim_costs(10_000, 5_000).await;
    }
}
