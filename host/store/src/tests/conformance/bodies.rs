//! Compression and splitting of Event bodies.

use forebay_api::Body;
use forebay_core::model::header::Header;
use forebay_core::model::pack::ReusedKey;
use forebay_core::model::retention::{DAY, RetentionPeriods};

use super::*;

const MIB: usize = 1024 * 1024;

#[apply(all_engines)]
#[tokio::test]
async fn bodies_round_trip_in_compressed_parts_and_are_deleted_with_their_events() {
    let fixture = start().await;
    let random: Vec<u8> = (0..=u8::MAX).flat_map(|n| digest(&[n])).collect();
    let bodies = [Vec::new(), random, vec![b'x'; MIB], b"0123456".repeat(MIB)];
    let event =
        |body: &Vec<u8>| NewEvent { body: body.clone().into(), ..fixture.event(&body.len().to_string(), None, "") };
    let headers = vec![Header { name: "x-long".to_owned(), value: vec![b'x'; 4_000].into() }];
    let webhook = Webhook { headers: headers.clone(), ..fixture.webhook(bodies.iter().map(event).collect()) };
    let ids: Vec<_> = webhook.events.iter().map(|event| event.id).collect();
    fixture.store.work().enqueue(webhook).await.unwrap();
    let events = fixture.store.work().load_events(&ids).await.unwrap();
    assert!(events.iter().map(|event| &event.body).eq(&bodies) && events[0].headers == headers);

    let mut raw = RawConnection::open(&fixture).await;
    assert_eq!(raw.count("SELECT count(*) FROM event_body").await, 3 + 7);
    assert!(raw.count("SELECT sum(length(bytes)) FROM event_body").await < 12_000);
    assert!(raw.count("SELECT length(headers) FROM receipt").await < 100);

    for _ in 0..2 {
        let variant = NewEvent { body: bodies[3].clone().into(), ..fixture.event("0", None, "other") };
        fixture
            .store
            .work()
            .enqueue(Webhook { reused_key: ReusedKey::Variant, ..fixture.webhook(vec![variant]) })
            .await
            .unwrap();
    }
    let detail = fixture.store.queries().event(ids[0]).await.unwrap().unwrap();
    assert_eq!((detail.duplicates, detail.variants.len(), detail.variants[0].body.bytes), (2, 1, 7 << 20));
    assert!(detail.variants[0].body.eq(&Body::from_bytes(&bodies[3])));

    fixture.drain().await;
    fixture.deliver("newest", None).await;
    let (policy, later) = (RetentionPeriods::from_days(30, 30, None), START + 31 * DAY);
    fixture.store.retention().purge(RetentionCategory::Events, &policy, PurgeScan::after(None), later).await.unwrap();
    assert_eq!(raw.count("SELECT count(*) FROM event_body").await, 1);
    assert_eq!(raw.count("SELECT count(*) FROM event_duplicate").await, 0);
}

#[tokio::test]
async fn damaged_body_is_an_error() {
    for damage in ["UPDATE event_body SET bytes = substr(bytes, 1, 12)", "DELETE FROM event_body WHERE id % 4096 = 1"] {
        let fixture = Fixture::new().await;
        let event = NewEvent { body: vec![0; MIB + 1].into(), ..fixture.event("d-1", None, "") };
        fixture.enqueue(vec![event.clone()]).await;
        RawConnection::open(&fixture).await.execute(damage).await;
        assert!(
            matches!(fixture.store.work().load_events(&[event.id]).await, Err(StoreError::InvalidState(_))),
            "{damage}"
        );
    }
}
