//! Tests that parked events are deduplicated, bounded, and handed over once.
//!
//! An event at an app's route is parked until a tenant can take it.

use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::pack::ReusedKey;
use forebay_core::model::parking::{ACCOUNT_MAX, Amount, UNKNOWN_MAX};
use forebay_core::model::retention::DAY;

use super::*;
use crate::{AccountEvents, NewEvent, PageRequest, ParkOutcome, ParkRequest, ParkedEvent};

fn app() -> CredentialName {
    "crm".parse().unwrap()
}

/// Returns a request that parks `events` for one account.
pub(super) fn parking(
    fixture: &Fixture,
    tenant: Option<TenantName>,
    account: &str,
    events: Vec<NewEvent>,
) -> ParkRequest {
    let events = AccountEvents { account: account.to_owned(), content_type: String::new(), headers: vec![], events };
    let (route, accounts) = (crate::testing::ROUTE.parse().unwrap(), vec![(tenant, events)]);
    ParkRequest { app: app(), route, accounts, connected: Amount::default(), now: fixture.now() }
}

async fn park(fixture: &Fixture, tenant: Option<TenantName>, account: &str, keys: &[&str]) -> [usize; 3] {
    let events = keys.iter().map(|key| fixture.event(key, None, "body")).collect();
    let ParkOutcome { parked, duplicates, dropped, refused } =
        fixture.store.parked().park(parking(fixture, tenant, account, events)).await.unwrap();
    [parked, duplicates, dropped + refused]
}

async fn parked(fixture: &Fixture, account: &str) -> Vec<ParkedEvent> {
    let (routes, page) = ([crate::testing::ROUTE.parse().unwrap()], PageRequest { after: None, limit: 10 });
    fixture.store.parked().events(&app(), account, &routes, page).await.unwrap().items
}

/// An event that no tenant can take is parked. It is deduplicated, and concurrent hosts hand it over once.
#[apply(all_engines)]
#[tokio::test]
async fn parked_events_are_handed_over_once_and_in_order() {
    let fixture = start().await;
    let (store, account) = (&fixture.store, "it's \0 é");
    assert_eq!(park(&fixture, None, account, &["b", "a", "b"]).await, [2, 1, 0]);
    let large = vec![7; (1 << 20) + 1];
    let retry = vec![fixture.event("a", None, "body"), fixture.event("c", None, &large)];
    assert_eq!(store.parked().park(parking(&fixture, None, account, retry)).await.unwrap().parked, 1);
    assert_eq!(park(&fixture, None, &format!("{account} "), &["a"]).await, [1, 0, 0]);
    let events = parked(&fixture, account).await;
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.dedup_key.as_str())), ["b", "a", "c"]);
    assert!(events[2].body == large);

    let hand_over = |tenant: TenantName| {
        let webhook = |event: &ParkedEvent| Webhook {
            tenant: tenant.clone(),
            ..fixture.webhook(vec![fixture.event(&event.dedup_key, Some("source"), &event.body)])
        };
        store.parked().hand_over(events.iter().map(|event| (event.ordinal, webhook(event))).collect())
    };
    assert!(hand_over("gone".parse().unwrap()).await.unwrap().iter().all(Result::is_err));
    let (first, second) = tokio::join!(hand_over(tenant()), hand_over(tenant()));
    assert_eq!(first.unwrap().len() + second.unwrap().len(), 3);
    let head = fixture.claim(10).await;
    assert_eq!(head.len(), 1);
    assert_eq!(store.queries().event(head[0].event_id).await.unwrap().unwrap().event.dedup_key, "b");
    assert_eq!(store.parked().accounts(&app(), &[account]).await.unwrap(), []);
    assert_eq!(store.parked().apps().await.unwrap()[&app()], Amount { events: 1, bytes: 4 });
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn another_payload_is_parked_and_becomes_a_variant() {
    let fixture = start().await;
    for (body, expected) in [("first", 1), ("second", 1), ("second", 0)] {
        let request = parking(&fixture, None, "account", vec![fixture.event("a", None, body)]);
        assert_eq!(fixture.store.parked().park(request).await.unwrap().parked, expected);
    }
    let webhook = |event: ParkedEvent| {
        let webhook = fixture.webhook(vec![fixture.event(&event.dedup_key, None, &event.body)]);
        (event.ordinal, Webhook { reused_key: ReusedKey::Variant, ..webhook })
    };
    fixture
        .store
        .parked()
        .hand_over(parked(&fixture, "account").await.into_iter().map(webhook).collect())
        .await
        .unwrap();
    assert_eq!(parked(&fixture, "account").await, []);
    let [item] = &fixture.claim(10).await[..] else { panic!("only the first payload runs") };
    assert_eq!(fixture.store.work().load_events(&[item.event_id]).await.unwrap()[0].body, "first");
    let variants = fixture.store.queries().event(item.event_id).await.unwrap().unwrap().variants;
    assert_eq!(Vec::from_iter(variants.iter().map(|variant| variant.body.data.as_str())), ["second"]);
    fixture.assert_counters_match().await;
}

/// No parked event is evicted to make room. One that was parked for a tenant does not expire, and is erased with that
/// tenant.
#[apply(all_engines)]
#[tokio::test]
async fn unknown_accounts_leave_room_for_tenants_and_only_their_events_expire() {
    let fixture = start().await;
    let store = &fixture.store;
    park(&fixture, Some("gone".parse().unwrap()), "old", &["a"]).await;
    fixture.advance(DAY);
    park(&fixture, None, "new", &["a", "b"]).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute(&format!("UPDATE parked_app SET event_count = event_count + {}", UNKNOWN_MAX.events)).await;
    assert_eq!(park(&fixture, None, "new", &["a", "c"]).await, [0, 1, 1]);
    assert_eq!(park(&fixture, Some(tenant()), "known", &["a"]).await, [1, 0, 0]);
    // Strangers cannot take the room that a connected account has beyond its own bound.
    raw.execute(&format!("UPDATE parked_account SET event_count = event_count + {}", ACCOUNT_MAX.events)).await;
    assert_eq!(park(&fixture, Some(tenant()), "known", &["b"]).await, [1, 0, 0]);
    raw.execute(&format!("UPDATE parked_app SET event_count = event_count - {}", UNKNOWN_MAX.events)).await;
    raw.execute(&format!("UPDATE parked_account SET event_count = event_count - {}", ACCOUNT_MAX.events)).await;

    let listed = store.parked().list(2, PageRequest { after: None, limit: 10 }).await.unwrap().items;
    assert_eq!(
        Vec::from_iter(listed.iter().map(|parked| (parked.account.as_str(), parked.amount.events))),
        [("new", 2), ("known", 2)]
    );
    assert_eq!(store.parked().purge(DAY / 2, 64, fixture.now()).await.unwrap(), 1);
    assert_eq!(store.parked().discard(&app(), None).await.unwrap(), 2);
    fixture.advance(DAY);
    assert_eq!(store.parked().purge(DAY / 2, 64, fixture.now()).await.unwrap(), 0);
    assert_eq!(store.parked().discard(&app(), Some("known")).await.unwrap(), 2);
    for table in ["parked_event", "parked_body", "parked_account", "parked_app"] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {table}")).await, 0, "{table}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn signature_belongs_to_its_first_account_until_it_expires() {
    let fixture = start().await;
    let claim = async |account| fixture.store.signatures().claim([1; 32], [account; 32], fixture.now()).await.unwrap();
    assert_eq!([claim(1).await, claim(2).await, claim(1).await], [true, false, true]);
    assert_eq!(fixture.store.signatures().purge(64, fixture.now()).await.unwrap(), 0);
    fixture.advance(DAY * 91);
    park(&fixture, None, "a later write", &["a"]).await;
    assert_eq!(fixture.store.signatures().purge(64, fixture.now()).await.unwrap(), 1);
}
