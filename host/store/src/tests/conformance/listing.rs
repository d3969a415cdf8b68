//! Listing and detail queries used by the admin API.

use forebay_api::EventSummary;

use super::*;

async fn all_events(fixture: &Fixture, filter: &EventFilter, limit: u32) -> Vec<EventSummary> {
    let mut items = Vec::new();
    let mut after = None;
    loop {
        let page = fixture.store.queries().list_events(filter, PageRequest { after, limit }).await.unwrap();
        assert!(page.items.len() <= limit as usize);
        items.extend(page.items);
        after = page.next;
        if after.is_none() {
            return items;
        }
    }
}

async fn all_messages(fixture: &Fixture, filter: &MessageFilter, limit: u32) -> Vec<MessageId> {
    let mut items = Vec::new();
    let mut after = None;
    loop {
        let page = fixture.store.queries().list_messages(filter, PageRequest { after, limit }).await.unwrap();
        items.extend(page.items.iter().map(|summary| summary.id));
        after = page.next;
        if after.is_none() {
            return items;
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn events_are_paginated_newest_first() {
    let fixture = start().await;
    assert!(all_events(&fixture, &EventFilter::default(), 10).await.is_empty());
    let mut expected = Vec::new();
    for n in 0..25 {
        expected.insert(0, fixture.deliver(&format!("d-{n}"), Some("repo")).await.0);
    }
    for limit in [1, 7, 25, 1_000] {
        let listed = all_events(&fixture, &EventFilter::default(), limit).await;
        assert_eq!(listed.iter().map(|event| event.id).collect::<Vec<_>>(), expected, "{limit}");
    }
    let newest = &all_events(&fixture, &EventFilter::default(), 1_000).await[0];
    assert_eq!((newest.dedup_key.as_str(), newest.source_key.as_deref()), ("d-24", Some("repo")));
    assert_eq!(
        (newest.body_bytes, newest.queued_for, newest.attempt),
        (4, Some(forebay_api::QueueReason::EarlierRun), 0)
    );
}

#[apply(all_engines)]
#[tokio::test]
async fn events_filter_by_tenant_pack_route_and_status() {
    let fixture = start().await;
    fixture.store.packs().ensure_tenants(&["umbrella".parse().unwrap()], START).await.unwrap();
    let (dead, _) = fixture.deliver("dead", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    fixture.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: true, changes: None }).await;
    let (plain, _) = fixture.deliver("plain", None).await;
    let mut other = fixture.webhook(vec![fixture.event("other", None, "body")]);
    other.tenant = "umbrella".parse().unwrap();
    other.route = "issues".parse().unwrap();
    let other_id = other.events[0].id;
    fixture.store.work().enqueue(other).await.unwrap();

    let umbrella = EventFilter { tenant: Some("umbrella".parse().unwrap()), ..EventFilter::default() };
    let route = EventFilter { route: Some("push".parse().unwrap()), ..EventFilter::default() };
    let pack = EventFilter { pack: Some("gitlab".parse().unwrap()), ..EventFilter::default() };
    let status = |status| EventFilter { status: Some(status), ..EventFilter::default() };
    let dead_in_umbrella = EventFilter { status: Some(RunStatus::Failed), ..umbrella.clone() };
    for (filter, expected) in [
        (umbrella, vec![other_id]),
        (route, vec![plain, dead]),
        (pack, vec![]),
        (status(RunStatus::Failed), vec![dead]),
        (status(RunStatus::Queued), vec![other_id, plain]),
        (status(RunStatus::Succeeded), vec![]),
        (dead_in_umbrella, vec![]),
    ] {
        for limit in [1, 100] {
            let items = all_events(&fixture, &filter, limit).await;
            assert_eq!(items.iter().map(|event| event.id).collect::<Vec<_>>(), expected, "{filter:?}");
        }
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn event_with_many_dead_actions_is_listed_once() {
    let fixture = start().await;
    let (mut events, mut messages) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let ids = fixture.emit((0..3).map(|_| fixture.action("remind", START)).collect()).await;
        let first = fixture.store.queries().message(ids[0]).await.unwrap().unwrap().entry;
        let shard = fixture.store.shard_of(&first.tenant, &first.destination);
        let lease = super::publishing::acquire(&fixture, shard.0).await;
        for id in &ids {
            super::publishing::admit(&fixture, lease, *id, 1).await;
            super::publishing::record(&fixture, lease, *id, 1, forebay_core::model::message::AfterAttempt::HandedOff)
                .await;
        }
        fixture.store.shards().release(lease).await.unwrap();
        events.insert(0, first.event_id.unwrap());
        messages.extend(ids);
    }
    let work_types = vec![WorkType::WorkflowActionApply];
    let claimed = fixture.store.leases().claim(ClaimRequest { work_types, ..fixture.claim_request(16) }).await.unwrap();
    assert_eq!(claimed.len(), messages.len());
    for item in &claimed {
        let dead = Disposition::Dead { failure: failure(), leaves_lane: true, changes: None };
        assert_eq!(fixture.finish(item, dead).await, FinishOutcome::Applied);
    }
    let dead = EventFilter { status: Some(RunStatus::Failed), ..EventFilter::default() };
    for limit in [1, 2, 3, 4, 5, 9, 100] {
        let listed = all_events(&fixture, &dead, limit).await;
        assert_eq!(listed.iter().map(|event| event.id).collect::<Vec<_>>(), events, "{limit}");
        assert!(listed.iter().all(|event| event.run_ids.len() == 3), "{limit}: {listed:?}");
        let mut listed = all_messages(&fixture, &MessageFilter::default(), limit).await;
        listed.reverse();
        assert_eq!(listed, messages, "{limit}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn events_filter_by_time_type_key_and_failure() {
    let fixture = start().await;
    let mut events = Vec::new();
    for (key, event_type, class) in
        [("a", "push", FailureClass::Trap), ("b", "issue", FailureClass::Panic), ("c", "push", FailureClass::Panic)]
    {
        let event = NewEvent { event_type: Some(event_type.to_owned()), ..fixture.event(key, Some("repo"), key) };
        events.push(event.id);
        fixture.enqueue(vec![event]).await;
        fixture
            .finish_next(Disposition::Dead { failure: Failure::new(class, ""), leaves_lane: true, changes: None })
            .await;
        fixture.advance(Duration::from_millis(1));
    }
    let at = |millis| Some(START + Duration::from_millis(millis));
    for status in [None, Some(RunStatus::Failed)] {
        let any = || EventFilter { status, ..EventFilter::default() };
        for (filter, expected) in [
            (EventFilter { since: at(1), ..any() }, vec![2, 1]),
            (EventFilter { until: at(1), ..any() }, vec![0]),
            (EventFilter { since: at(1), until: at(2), ..any() }, vec![1]),
            (EventFilter { event_type: Some("push".to_owned()), ..any() }, vec![2, 0]),
            (EventFilter { key: Some("b".to_owned()), ..any() }, vec![1]),
            (EventFilter { key: Some("repo".to_owned()), ..any() }, vec![2, 1, 0]),
            (EventFilter { failure: Some(FailureClass::Panic), ..any() }, vec![2, 1]),
        ] {
            let found: Vec<_> = all_events(&fixture, &filter, 1).await.iter().map(|event| event.id).collect();
            assert_eq!(found, expected.iter().map(|n| events[*n]).collect::<Vec<_>>(), "{filter:?}");
        }
    }
    let deleted = PageRequest { after: Some(EventId::new(START + Duration::from_millis(1), [0; 10])), limit: 9 };
    let page = fixture.store.queries().list_events(&EventFilter::default(), deleted).await.unwrap();
    assert_eq!(Vec::from_iter(page.items.iter().map(|event| event.id)), events[..1], "a cursor outlives its row");
}

#[apply(all_engines)]
#[tokio::test]
async fn messages_filter_by_time_type_key_and_failure() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut ordered = fixture.message("sink", START);
    ordered.ordering_key = Some("order-1".to_owned());
    ordered.idempotency_key = Some("paid-1".to_owned());
    let first = fixture.emit(vec![ordered]).await[0];
    raw.execute("UPDATE event SET event_type = 'order.paid'").await;
    raw.execute("UPDATE message SET status = 404").await;
    fixture.advance(Duration::from_millis(1));
    let second = fixture.emit(vec![fixture.message("sink", START)]).await[0];
    raw.execute("UPDATE message SET error = 'failed'").await;
    let unsent = fixture.emit(vec![fixture.message("sink", START)]).await[0];
    let any = MessageFilter::default;
    let failure = |text: &str| MessageFilter { failure: Some(text.parse().unwrap()), ..any() };
    for (filter, expected) in [
        (MessageFilter { since: Some(fixture.now()), ..any() }, vec![unsent, second]),
        (MessageFilter { until: Some(fixture.now()), ..any() }, vec![first]),
        (MessageFilter { event_type: Some("order.paid".to_owned()), ..any() }, vec![first]),
        (MessageFilter { key: Some("order-1".to_owned()), ..any() }, vec![first]),
        (MessageFilter { key: Some(second.to_string()), ..any() }, vec![second]),
        (MessageFilter { key: Some("paid-1".to_owned()), ..any() }, vec![first]),
        (MessageFilter { key: Some("acme:paid-1".to_owned()), ..any() }, vec![first]),
        (failure("404"), vec![first]),
        (failure("4xx"), vec![first]),
        (failure("5xx"), vec![]),
        (failure("no_response"), vec![second]),
    ] {
        assert_eq!(all_messages(&fixture, &filter, 1).await, expected, "{filter:?}");
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn event_detail_includes_work_items_and_messages() {
    let fixture = start().await;
    let (id, work_item_id) = fixture.deliver("d-1", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let messages = vec![fixture.message("sink", START), fixture.message("audit", START)];
    let emitted: Vec<_> = messages.iter().map(|message| message.id).collect();
    let disposition = Disposition::Done {
        note: Some("two mails".to_owned()),
        ignored: false,
        messages,
        record: forebay_core::model::reading::RunRecord::empty(),
        changes: None,
    };
    fixture.finish(&item, disposition).await;

    let detail = fixture.store.queries().event(id).await.unwrap().unwrap();
    assert_eq!(detail.event.id, id);
    let [work_item] = detail.work_items.as_slice() else { panic!("{detail:?}") };
    assert_eq!((work_item.id, work_item.state), (work_item_id, WorkState::Done));
    assert_eq!((work_item.note.as_deref(), work_item.status), (Some("two mails"), RunStatus::Succeeded));
    assert_eq!(work_item.finished_at, Some(START));
    assert_eq!(detail.messages.iter().map(|message| message.id).collect::<Vec<_>>(), emitted);
    assert_eq!(detail.messages[0].bytes, 2 + 6 + 8, "body + header name + header value");
    assert!(fixture.store.queries().event(EventId::from_bytes([9; 16])).await.unwrap().is_none());
    assert!(fixture.store.queries().work_item(WorkItemId::from_bytes([9; 16])).await.unwrap().is_none());
    assert!(fixture.store.queries().message(MessageId::from_bytes([9; 16])).await.unwrap().is_none());
}

#[apply(all_engines)]
#[tokio::test]
async fn messages_are_filtered_and_paginated() {
    let fixture = start().await;
    let messages: Vec<_> = (0..7).map(|n| fixture.message(if n % 2 == 0 { "sink" } else { "audit" }, START)).collect();
    let mut newest_first: Vec<_> = messages.iter().map(|message| message.id).collect();
    newest_first.reverse();
    fixture.emit(messages).await;
    fixture.store.messages().cancel(newest_first[3], START).await.unwrap();
    let event_id = fixture.store.queries().message(newest_first[0]).await.unwrap().unwrap().entry.event_id.unwrap();

    let every = |step: usize, first: usize| newest_first.iter().copied().skip(first).step_by(step).collect::<Vec<_>>();
    for (filter, expected) in [
        (MessageFilter::default(), newest_first.clone()),
        (MessageFilter { destination: Some("sink".parse().unwrap()), ..MessageFilter::default() }, every(2, 0)),
        (MessageFilter { destination: Some("audit".parse().unwrap()), ..MessageFilter::default() }, every(2, 1)),
        (MessageFilter { tenant: Some(tenant()), ..MessageFilter::default() }, newest_first.clone()),
        (MessageFilter { tenant: Some("nobody".parse().unwrap()), ..MessageFilter::default() }, vec![]),
        (MessageFilter { state: Some(MessageState::Cancelled), ..MessageFilter::default() }, vec![newest_first[3]]),
        (MessageFilter { state: Some(MessageState::Dead), ..MessageFilter::default() }, vec![]),
        (MessageFilter { event_id: Some(event_id), ..MessageFilter::default() }, newest_first.clone()),
        (MessageFilter { event_id: Some(EventId::from_bytes([9; 16])), ..MessageFilter::default() }, vec![]),
    ] {
        for limit in [1, 3, 100] {
            assert_eq!(all_messages(&fixture, &filter, limit).await, expected, "{filter:?}");
        }
    }
}
