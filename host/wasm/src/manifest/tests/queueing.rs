//! How a route queues its events: deduplication, ordering, coalescing, batches and queue classes.

use expect_test::expect;
use forebay_core::model::queue::QueueClass;

use super::*;

#[test]
fn collect_and_when_running_order_a_route_by_source() {
    let keyed = "verify = 'plain'\ndedup_key = 'body'\nsource_key = { pointer = '/id' }";
    let route = valid_route(&format!("{keyed}\ncollect = {{ max_wait_ms = 9 }}\nwhen_running = 'skip'"));
    assert_eq!((route.ordering, route.source_rules.when_running.as_str()), (Ordering::Source, "skip"));
    let mut errors = String::new();
    for keys in [
        "verify = 'plain'\ndedup_key = 'body'\nwhen_running = 'skip'".to_owned(),
        format!("{keyed}\ncollect = {{ quiet_ms = 9 }}"),
        format!("{keyed}\ncollect = {{ quiet_ms = 9, max_wait_ms = 8 }}"),
        format!("{keyed}\nwhen_running = 'restart'"),
        format!("{keyed}\nwhen_running = 'skip'\nordering = 'route'"),
        format!("{keyed}\nwhen_running = 'skip'\ncoalescing = 'latest_by_source'"),
        format!("{keyed}\nwhen_running = 'skip'\nsignal = 'go'"),
        format!("{keyed}\nwhen_running = 'replace'\nresponse = {{ flow = {{}} }}"),
    ] {
        let error = parse_manifest(&format!("{PREAMBLE}[[routes]]\npath = 'a'\n{keys}")).unwrap_err();
        errors += &(error.to_string() + "\n");
    }
    expect![[r#"
        pack.toml line 7: `routes[0].when_running` needs a source key, which says what belongs together: add one
        pack.toml line 8: `routes[0].collect.max_wait_ms` is missing: add e.g. `max_wait_ms = 30000`
        pack.toml line 8: `routes[0].collect.quiet_ms` must not exceed the maximum wait
        pack.toml line 8: `routes[0].when_running` must be one of wait, skip, replace
        pack.toml line 9: `routes[0].ordering` must be `source` with `when_running`: remove it
        pack.toml line 8: `routes[0].when_running` cannot be combined with `coalescing`: remove one
        pack.toml line 8: `routes[0].when_running` has no effect on a signal, which starts no flow and is not queued: remove it
        pack.toml line 9: `routes[0].response` cannot come from the flow, because `collect` and `when_running` can leave a request without a flow of its own: use a constant
    "#]].assert_eq(&errors);
}

/// A run may emit 1,024 messages. A deploy can give a queued run 16 destinations, however few it had on arrival.
#[test]
fn forwarded_batch_fits_the_messages_of_one_run() {
    let route = "[[routes]]\npath = 'a'\nverify = 'plain'\ndedup_key = 'body'\nsource_key = { pointer = '/id' }";
    let events_max = |forward: &str, max_events: &str| {
        let collect = format!("collect = {{ max_wait_ms = 9{max_events} }}");
        let manifest = parse_manifest(&format!("{PREAMBLE}destinations = ['b']\n{forward}\n{route}\n{collect}"));
        manifest.unwrap().routes[0].source_rules.collect.unwrap().events_max()
    };
    assert_eq!(events_max("[forward]", ", max_events = 1_000"), 1_024 / 16);
    assert_eq!(events_max("[forward]", ""), 1_024 / 16);
    assert_eq!(events_max("[forward]", ", max_events = 5"), 5);
    assert_eq!(events_max("", ", max_events = 1_000"), 1_000);
}

#[test]
fn parses_route_ordering_and_event_list() {
    let route = valid_route(
        r#"verify = "plain"
        ordering = "route"
        event_list = { pointer = "" }
        failed_head = { retrying = "skip" }"#,
    );
    assert_eq!((route.ordering, &route.source_key), (Ordering::Route, &None));
    assert_eq!(route.failed_head.retrying, HeadPolicy::Skip);
    assert_eq!(route.event_list, Some(EventList { pointer: String::new(), events_max: 100 }));
    let route = valid_route(
        r#"verify = "plain"
        ordering = "route"
        source_key = { pointer = "/repo" }
        event_list = { pointer = "/events", max = 7 }"#,
    );
    assert_eq!(route.source_key, Some(KeyRule::Pointer("/repo".to_owned())));
    assert_eq!(route.event_list, Some(EventList { pointer: "/events".to_owned(), events_max: 7 }));
}

#[test]
fn parses_fixed_and_dynamic_queue_class() {
    let route = valid_route("verify = \"plain\"\nqueue_class = \"bulk\"");
    assert_eq!(route.queue_class, QueueClassRule::Fixed(QueueClass::Bulk));
    let route = valid_route(
        "verify = \"plain\"\nqueue_class = { pointer = \"/kind\", values = { a = \"default\" }, otherwise = \"bulk\" }",
    );
    let QueueClassRule::ByValue { location, otherwise, .. } = route.queue_class else {
        panic!("{:?}", route.queue_class)
    };
    assert_eq!((location, otherwise), (KeyRule::Pointer("/kind".to_owned()), QueueClass::Bulk));
    assert_route_rejected(
        "verify = \"plain\"\nqueue_class = \"bulky\"",
        expect![
            "pack.toml line 6: `routes[0].queue_class` must be a table or one of interactive, default, bulk; did you mean `bulk`?"
        ],
    );
    assert_route_rejected(
        "verify = \"plain\"\nqueue_class = { values = { a = \"bulk\" } }",
        expect!["pack.toml line 6: `routes[0].queue_class` must have exactly one of the keys header, pointer"],
    );
    assert_route_rejected(
        "verify = \"plain\"\nqueue_class = { header = \"x-kind\" }",
        expect![[
            r#"pack.toml line 6: `routes[0].queue_class.values` is missing: add e.g. `values = { import = "bulk" }`"#
        ]],
    );
    assert_route_rejected(
        "verify = \"plain\"\nqueue_class = { header = \"x-kind\", values = { a = \"urgent\" } }",
        expect!["pack.toml line 6: `routes[0].queue_class.values.a` must be one of interactive, default, bulk"],
    );
}

#[test]
fn parses_source_projection() {
    let base = "verify = \"plain\"\ncoalescing = \"source_projection\"";
    let route =
        valid_route(&format!("{base}\nsource_key = {{ pointer = \"/id\" }}\nfailed_head = {{ failed = \"block\" }}"));
    assert_eq!((route.coalescing, route.ordering), (Coalescing::SourceProjection, Ordering::None));
    assert_eq!(route.source_key, Some(KeyRule::Pointer("/id".to_owned())));
    assert_eq!(route.failed_head, FailedHeadPolicy { retrying: HeadPolicy::Block, failed: HeadPolicy::Block });
    for (extra, expected) in [
        (
            "",
            "pack.toml line 3: `routes[0].source_key` is missing: add e.g. `source_key = { pointer = \"/repository/full_name\" }`",
        ),
        (
            "ordering = \"source\"\nsource_key = { pointer = \"/id\" }",
            "pack.toml line 6: `routes[0].coalescing` defines its own ordering: remove `ordering` or set it to \"none\"",
        ),
        (
            "source_key = { pointer = \"/id\" }\nfailed_head = { retrying = \"skip\" }",
            "pack.toml line 8: `routes[0].failed_head.retrying` cannot be `skip` with `source_projection`: only one event per source may be active",
        ),
    ] {
        let text = format!("{PREAMBLE}[[routes]]\npath = \"a\"\n{base}\n{extra}\n");
        assert_eq!(parse_manifest(&text).unwrap_err().to_string(), expected);
    }
}

#[test]
fn parses_composite_key() {
    let rule = |rule: &str| format!("{MINIMAL}dedup_key = {rule}\n");
    let manifest = parse_manifest(&rule("{ pointers = [\"/id\", \"/at\"] }")).unwrap();
    let expected = KeyRule::Pointers(vec!["/id".to_owned(), "/at".to_owned()]);
    assert_eq!(manifest.routes[0].dedup_key, Some(expected));
    for invalid in [
        "{ pointers = [\"/id\"] }",
        "{ pointers = [\"id\", \"/at\"] }",
        "{ pointer = \"/id\", pointers = [\"/a\", \"/b\"] }",
    ] {
        assert!(parse_manifest(&rule(invalid)).is_err(), "{invalid}");
    }
}

#[test]
fn custom_dedup_key_does_not_inherit_variants() {
    let policy = |keys: &str| valid_route(&format!("verify = 'stripe'\nsecret = 's'\n{keys}")).reused_key;
    assert_eq!(policy(""), ReusedKey::Variant);
    assert_eq!(policy("dedup_key = { pointer = '/id' }"), ReusedKey::Variant);
    assert_eq!(policy("dedup_key = { pointer = '/data/object/id' }"), ReusedKey::NewEvent);
}

/// The source lane serializes access to the state, so a manifest with state needs source ordering and a blocking head.
#[test]
fn state_requires_serial_routes() {
    let ordered = "verify = 'plain'\nordering = 'source'\nsource_key = { pointer = '/id' }";
    valid_route(&format!("{ordered}\n[state]"));
    assert_route_rejected(
        "verify = 'plain'\n[state]",
        expect![
            "pack.toml line 3: `routes[0].ordering` must be `source`, with a `source_key`, because the pack has `[state]`"
        ],
    );
    assert_route_rejected(
        &format!("{ordered}\nfailed_head = {{ retrying = 'skip' }}\n[state]"),
        expect!["pack.toml line 8: `routes[0].failed_head` must block while retrying, because the pack has `[state]`"],
    );
}

#[test]
fn strictly_ordered_route_may_coalesce() {
    let route = valid_route(
        "verify = 'plain'\nordering = 'route'\ncoalescing = 'latest_by_source'\nsource_key = { pointer = '/id' }",
    );
    assert_eq!((route.coalescing, route.ordering), (Coalescing::LatestBySource, Ordering::Route));
}
