//! Tests of materialization: the transaction that stores a webhook as Events and WorkItems. A duplicate of a webhook
//! must not store them again.

use std::task::Poll;

use forebay_core::model::anomaly::Anomaly;
use forebay_core::model::pack::ReusedKey;

use super::*;
use crate::EnqueueCounts;

async fn enqueue(fixture: &Fixture, events: Vec<NewEvent>) -> EnqueueOutcome {
    fixture.store.work().enqueue(fixture.webhook(events)).await.unwrap()
}

fn event_ids(outcome: EnqueueOutcome) -> Vec<EventId> {
    let (EnqueueOutcome::Stored { events, .. } | EnqueueOutcome::Duplicate { events, .. }) = outcome else {
        panic!("{outcome:?}")
    };
    events
}

async fn counts(fixture: &Fixture) -> (u64, u64) {
    let events = fixture.store.queries().list_events(&EventFilter::default(), page(1_000)).await.unwrap().items.len();
    let work_items = fixture.store.count_rows().await.unwrap().work_items.values().sum();
    (events as u64, work_items)
}

fn page<Id>(limit: u32) -> PageRequest<Id> {
    PageRequest { after: None, limit }
}

/// One transaction writes the receipt, Events, ordering lanes and WorkItems. An Event has one WorkItem per work type.
#[apply(all_engines)]
#[tokio::test]
async fn webhook_round_trips() {
    let fixture = start().await;
    let event = fixture.event("d-1", Some("repo-1"), "{\"n\":1.5}");
    let (id, work_item_id) = (event.id, event.work_item_id);
    let webhook = fixture.webhook(vec![event]);
    let receipt_id = webhook.receipt_id;
    let headers = webhook.headers.clone();
    fixture.store.work().enqueue(webhook).await.unwrap();

    let events = fixture.store.work().load_events(&[id]).await.unwrap();
    let [stored] = events.as_slice() else { panic!("{events:?}") };
    assert_eq!(stored.id, id);
    assert_eq!(stored.receipt_id, receipt_id);
    assert_eq!((&stored.tenant, &stored.pack), (&tenant(), &pack()));
    assert_eq!(stored.generation, GenerationNumber(1));
    assert_eq!(stored.source_key.as_deref(), Some("repo-1"));
    assert_eq!(stored.dedup_key, "d-1");
    assert_eq!(stored.payload_digest, digest(b"{\"n\":1.5}"));
    assert_eq!(stored.headers, headers);
    assert_eq!(&stored.body[..], b"{\"n\":1.5}");
    assert_eq!(stored.received_at, START);

    let work_item = fixture.store.queries().work_item(work_item_id).await.unwrap().unwrap();
    assert_eq!(work_item.event_id, id);
    assert_eq!((work_item.state, work_item.attempt, work_item.failures), (WorkState::Ready, 0, 0));
    assert_eq!(work_item.source_key.as_deref(), Some("repo-1"));
}

#[apply(all_engines)]
#[tokio::test]
async fn duplicate_webhook_stores_one_event() {
    let fixture = start().await;
    let webhook = fixture.webhook(vec![fixture.event("d-1", None, "body")]);
    let (receipt_id, events) = (webhook.receipt_id, vec![webhook.events[0].id]);
    fixture.store.work().enqueue(webhook).await.unwrap();
    for _ in 0..2 {
        let resent = enqueue(&fixture, vec![fixture.event("d-1", None, "body")]).await;
        let counts = EnqueueCounts { duplicates: 1, ..EnqueueCounts::default() };
        assert_eq!(resent, EnqueueOutcome::Duplicate { receipt_id, events: events.clone(), counts });
    }
    let detail = fixture.store.queries().event(events[0]).await.unwrap().unwrap();
    assert_eq!((detail.duplicates, detail.variants.len()), (2, 0));
    assert_eq!(counts(&fixture).await, (1, 1));
}

#[apply(all_engines)]
#[tokio::test]
async fn event_sizes_returns_body_lengths() {
    let fixture = start().await;
    let events = ["", "four", &"x".repeat(100_000)].map(|body| fixture.event(&body.len().to_string(), None, body));
    let ids = events.each_ref().map(|event| event.id);
    enqueue(&fixture, events.to_vec()).await;
    let unknown = EventId::new(START, [9; 10]);
    let sizes = fixture.store.work().event_sizes(&[ids[0], ids[1], ids[2], unknown]).await.unwrap();
    assert_eq!(sizes, [(ids[0], 0), (ids[1], 4), (ids[2], 100_000)].into());
}

#[apply(all_engines)]
#[tokio::test]
async fn reused_key_creates_event_whose_retries_are_duplicates() {
    let fixture = start().await;
    for key in ["d-1".to_owned(), "é".repeat(256)] {
        let send = async |bodies: &[&str]| {
            event_ids(enqueue(&fixture, bodies.iter().map(|body| fixture.event(&key, None, body)).collect()).await)
        };
        let ids = send(&["one", "two", "two"]).await;
        assert_eq!(ids[1], ids[2]);
        let third = send(&["three"]).await[0];
        assert_eq!(send(&["three"]).await, [third]);
        assert_eq!(send(&["two", "one"]).await, [ids[1], ids[0]]);
        for (id, body, duplicates) in [(ids[0], "one", 1), (ids[1], "two", 2), (third, "three", 1)] {
            let detail = fixture.store.queries().event(id).await.unwrap().unwrap();
            assert_eq!((&detail.event.body[..], detail.duplicates), (body.as_bytes(), duplicates));
            assert_eq!(detail.anomalies.iter().next(), (body != "one").then_some(Anomaly::DedupKeyReused));
        }
    }
    assert_eq!(counts(&fixture).await, (6, 6));
}

/// If the provider documents that the dedup key identifies the event, another payload under that key becomes a visible
/// variant of the first Event.
#[apply(all_engines)]
#[tokio::test]
async fn variants_are_kept_on_first_event() {
    let fixture = start().await;
    let (id, _) = fixture.deliver("d-1", None).await;
    for (body, event_type) in [("retry", None), ("d-1", None), ("", None), ("retry", None), ("d-1", Some("other"))] {
        fixture.advance(Duration::from_secs(1));
        let event = NewEvent { event_type: event_type.map(str::to_owned), ..fixture.event("d-1", None, body) };
        let webhook = Webhook { reused_key: ReusedKey::Variant, ..fixture.webhook(vec![event]) };
        assert_eq!(event_ids(fixture.store.work().enqueue(webhook).await.unwrap()), [id]);
    }
    let detail = fixture.store.queries().event(id).await.unwrap().unwrap();
    assert_eq!((&detail.event.body[..], detail.duplicates), (&b"d-1"[..], 5));
    let variants: Vec<_> = detail
        .variants
        .iter()
        .map(|kept| (kept.body.data.as_bytes(), kept.event_type.as_deref(), kept.count))
        .collect();
    assert_eq!(variants, [(&b"retry"[..], None, 2), (b"", None, 1), (b"d-1", Some("other"), 1)]);
    assert_eq!(counts(&fixture).await, (1, 1));
}

#[apply(all_engines)]
#[tokio::test]
async fn resent_webhook_after_upgrade_is_duplicate() {
    let fixture = start().await;
    let (event_id, _) = fixture.deliver("d-1", Some("repo")).await;
    let upgraded = fixture.install(2).await;
    let mut resent = fixture.webhook(vec![fixture.event("d-1", Some("repo-by-new-rules"), "d-1")]);
    resent.generation = upgraded.number;
    let result = fixture.store.work().enqueue(resent).await.unwrap();
    assert!(matches!(result, EnqueueOutcome::Duplicate { events, .. } if events == [event_id]));
}

/// An existing Event stands for a new one only if their sources match too.
#[apply(all_engines)]
#[tokio::test]
async fn same_key_with_different_source_is_new_event() {
    let fixture = start().await;
    let (event_id, _) = fixture.deliver("d-1", Some("repo-1")).await;
    let result = enqueue(&fixture, vec![fixture.event("d-1", Some("repo-2"), "d-1")]).await;
    assert_ne!(event_ids(result), [event_id]);
    assert_eq!(counts(&fixture).await, (2, 2));
}

#[apply(all_engines)]
#[tokio::test]
async fn batch_webhook_preserves_event_order() {
    let fixture = start().await;
    let events: Vec<_> = (0..200).map(|n| fixture.event(&format!("d-{n}"), None, n.to_string())).collect();
    let expected: Vec<_> = events.iter().map(|event| event.id).collect();
    let work_items: Vec<_> = events.iter().map(|event| event.work_item_id).collect();
    assert_eq!(event_ids(enqueue(&fixture, events).await), expected);
    let claimed = [fixture.claim(128).await, fixture.claim(128).await].concat();
    assert_eq!(ids(&claimed), work_items);
}

#[apply(all_engines)]
#[tokio::test]
async fn concurrent_duplicates_store_one_event() {
    let fixture = Arc::new(start().await);
    let mut calls = Vec::new();
    for _ in 0..64 {
        let fixture = Arc::clone(&fixture);
        let webhook = fixture.webhook(vec![fixture.event("d-1", Some("repo"), "body")]);
        calls.push(forebay_platform::env::spawn("test", async move {
            fixture.store.work().enqueue(webhook).await.unwrap()
        }));
    }
    let mut stored = Vec::new();
    let mut duplicates = Vec::new();
    for call in calls {
        match call.await.unwrap() {
            EnqueueOutcome::Stored { events, .. } => stored.push(events),
            EnqueueOutcome::Duplicate { events, .. } => duplicates.push(events),
            refusal => panic!("{refusal:?}"),
        }
    }
    assert_eq!(stored.len(), 1);
    assert_eq!(duplicates, vec![stored[0].clone(); 63]);
    assert_eq!(counts(&fixture).await, (1, 1));
}

#[apply(all_engines)]
#[tokio::test]
async fn partially_duplicate_webhook_stores_new_events() {
    let fixture = start().await;
    let (known, _) = fixture.deliver("d-40", None).await;
    let events: Vec<_> = (0..89)
        .map(|n| {
            let key = format!("d-{n}");
            fixture.event(&key, None, &key)
        })
        .collect();
    let mut expected: Vec<_> = events.iter().map(|event| event.id).collect();
    expected[40] = known;
    assert_eq!(event_ids(enqueue(&fixture, events).await), expected);
    assert_eq!(counts(&fixture).await, (89, 89));
}

#[apply(all_engines)]
#[tokio::test]
async fn resent_webhook_repairs_missing_work_item() {
    let fixture = start().await;
    let (event_id, lost) = fixture.deliver("d-1", Some("repo")).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM work_item").await;
    raw.execute("DELETE FROM lane").await;
    raw.execute("DELETE FROM work_item_counter").await;
    assert!(fixture.claim(1).await.is_empty());

    let resent = fixture.event("d-1", Some("repo"), "d-1");
    let repaired = resent.work_item_id;
    assert!(
        matches!(enqueue(&fixture, vec![resent]).await, EnqueueOutcome::Duplicate { events, .. } if events == [event_id])
    );
    let claimed = fixture.claim(1).await;
    assert_eq!(ids(&claimed), [repaired]);
    assert_eq!(claimed[0].event_id, event_id);
    assert!(fixture.store.queries().work_item(lost).await.unwrap().is_none());
}

#[apply(all_engines)]
#[tokio::test]
async fn unknown_tenant_or_generation_is_rejected() {
    let fixture = start().await;
    let webhook = || fixture.webhook(vec![fixture.event("d-1", None, "body")]);
    let unknown_tenant = Webhook { tenant: "nobody".parse().unwrap(), ..webhook() };
    let unknown = Webhook { generation: GenerationNumber(7), ..webhook() };
    for webhook in [unknown_tenant, unknown] {
        assert!(matches!(fixture.store.work().enqueue(webhook).await, Err(StoreError::Rejected(_))));
    }
    assert_eq!(counts(&fixture).await, (0, 0));
}

/// Webhooks that share a transaction succeed or fail independently.
#[apply(all_engines)]
#[tokio::test]
async fn rejected_webhook_does_not_fail_its_group() {
    let fixture = Arc::new(start().await);
    fixture.deliver("known", None).await;
    let mut webhooks = Vec::new();
    for n in 0..30 {
        let key = format!("d-{n}");
        webhooks.push(fixture.webhook(vec![fixture.event(&key, Some("repo"), &key)]));
    }
    let mut unknown_tenant = fixture.webhook(vec![fixture.event("strange", None, "body")]);
    unknown_tenant.tenant = "nobody".parse().unwrap();
    webhooks.insert(10, unknown_tenant);
    webhooks.insert(20, fixture.webhook(vec![fixture.event("known", None, "other")]));
    let before = fixture.store.attempts_and_conflicts().0;
    let mut raw = RawConnection::open(&fixture).await;
    raw.block_webhooks().await;
    // This webhook blocks the writer, so that the others queue up as one group.
    let (store, first) = (fixture.store.clone(), fixture.webhook(vec![fixture.event("first", None, "body")]));
    let first = forebay_platform::env::spawn("test", async move { store.work().enqueue(first).await });
    fixture.store.wait_for_attempt_after(before).await;
    let calls: Vec<_> = webhooks
        .into_iter()
        .map(|webhook| {
            let fixture = Arc::clone(&fixture);
            forebay_platform::env::spawn("test", async move { fixture.store.work().enqueue(webhook).await })
        })
        .collect();
    while fixture.store.queued_webhooks() < 32 {
        tokio::task::yield_now().await;
    }
    raw.unlock().await;
    first.await.unwrap().unwrap();
    let mut stored = 0;
    for (index, call) in calls.into_iter().enumerate() {
        match (index, call.await.unwrap()) {
            (10, result) => assert!(matches!(result, Err(StoreError::Rejected(_)))),
            (_, result) => stored += usize::from(matches!(result, Ok(EnqueueOutcome::Stored { .. }))),
        }
    }
    assert_eq!(stored, 31);
    let transactions = fixture.store.attempts_and_conflicts().0 - before;
    assert_eq!(transactions, 2, "the queued webhooks should share a transaction");
}

async fn poll_once<F: Future + Unpin>(call: &mut F) -> Poll<F::Output> {
    std::future::poll_fn(|context| Poll::Ready(std::pin::Pin::new(&mut *call).poll(context))).await
}

/// Blocks the writer and enqueues `length`-byte webhooks until one is rejected. Returns the name of the limit hit.
async fn fill_queue(fixture: &Fixture, length: usize) -> &'static str {
    let mut raw = RawConnection::open(fixture).await;
    raw.block_webhooks().await;
    let body = "x".repeat(length);
    let mut waiting = Vec::new();
    loop {
        let key = format!("{length}-{}", waiting.len());
        let webhook = fixture.webhook(vec![fixture.event(&key, None, &body)]);
        let mut call = Box::pin(fixture.store.work().enqueue(webhook));
        match poll_once(&mut call).await {
            Poll::Pending => waiting.push(call),
            Poll::Ready(Err(StoreError::Busy { queue })) => return queue,
            Poll::Ready(other) => panic!("{other:?}"),
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn full_queue_rejects_immediately() {
    let request_limited = start_with(|options| options.queue_requests_max = 4).await;
    assert_eq!(fill_queue(&request_limited, 1).await, "requests");
    let byte_limited = start_with(|options| options.queue_bytes_max = 1_000).await;
    assert_eq!(fill_queue(&byte_limited, 600).await, "bytes");
}

#[apply(all_engines)]
#[tokio::test]
async fn finish_is_accepted_while_webhook_queue_is_full() {
    let fixture = start_with(|options| options.queue_requests_max = 4).await;
    fixture.deliver("claimed", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let message = fixture.message("sink", START);
    let mut raw = RawConnection::open(&fixture).await;
    raw.block_webhooks().await;
    let mut waiting = Vec::new();
    loop {
        let webhook = fixture.webhook(vec![fixture.event(&waiting.len().to_string(), None, "body")]);
        let mut call = Box::pin(fixture.store.work().enqueue(webhook));
        match poll_once(&mut call).await {
            Poll::Pending => waiting.push(call),
            Poll::Ready(rejected) => break assert!(matches!(rejected, Err(StoreError::Busy { .. })), "{rejected:?}"),
        }
    }
    let finish = || fixture.store.leases().finish(fixture.finish_request(&item, done(vec![message.clone()])));
    let mut finished = Box::pin(finish());
    assert!(poll_once(&mut finished).await.is_pending(), "the finish should be queued");
    raw.unlock().await;
    // Retry if the lock wait timed out.
    let mut result = finished.await;
    while let Err(StoreError::Unavailable(_)) = result {
        result = finish().await;
    }
    assert_eq!(result.unwrap(), FinishOutcome::Applied);
    assert_eq!(fixture.store.messages().cancel(message.id, START).await.unwrap(), CancelOutcome::Cancelled);
}

#[apply(all_engines)]
#[tokio::test]
async fn empty_queue_accepts_oversized_webhook() {
    let fixture = start_with(|options| options.queue_bytes_max = 1_000).await;
    let event = fixture.event("d-1", None, "y".repeat(2_000));
    let result = fixture.store.work().enqueue(fixture.webhook(vec![event])).await.unwrap();
    assert!(matches!(result, EnqueueOutcome::Stored { .. }));
}

#[apply(all_engines)]
#[tokio::test]
async fn same_key_for_another_pack_is_new_event() {
    let fixture = start().await;
    let (first, _) = fixture.deliver("d-1", None).await;
    let (pack, manifest) = ("other".parse().unwrap(), "[pack]".to_owned());
    let manifest = crate::StoredManifest { text: manifest, ..Default::default() };
    fixture.store.packs().install(&pack, [9; 32], manifest, "wasm".into(), InstallMode::Active, START).await.unwrap();
    let webhook = Webhook { pack, ..fixture.webhook(vec![fixture.event("d-1", None, "d-1")]) };
    let stored = fixture.store.work().enqueue(webhook.clone()).await.unwrap();
    assert!(matches!(stored, EnqueueOutcome::Stored { events, .. } if events != [first]));
    assert!(matches!(fixture.store.work().enqueue(webhook).await.unwrap(), EnqueueOutcome::Duplicate { .. }));
}
