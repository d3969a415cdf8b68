//! Tests of parsing and validating a pack's manifest, `pack.toml`.

use expect_test::{Expect, expect, expect_file};
use forebay_core::model::handshake::Handshake;
use forebay_core::model::pack::*;
use forebay_core::model::queue::{QueueClass, QueueClasses};
use forebay_core::model::step::StepResponse;
use forebay_core::model::verification::{
    Algorithm, KeyFormat, SignatureEncoding, SignatureFormat, SignatureHash, SignatureLocation, SignatureScheme,
    SignedPart, Verification,
};
use http::HeaderName;

use forebay_core::model::step::Retries;

use super::*;

const MINIMAL: &str = r#"
name = "acme"
version = "1.0.0"
[[routes]]
path = "acme"
verify = "plain"
"#;

const PREAMBLE: &str = "name = \"acme\"\nversion = \"1\"\n";

fn assert_rejected(text: &str, expected: Expect) {
    expected.assert_eq(&parse_manifest(text).unwrap_err().to_string());
}

fn assert_route_rejected(route: &str, expected: Expect) {
    assert_rejected(&format!("{PREAMBLE}[[routes]]\npath = \"a\"\n{route}\n"), expected);
}

fn valid_route(route: &str) -> Route {
    let manifest = parse_manifest(&format!("{PREAMBLE}[[routes]]\npath = \"a\"\n{route}\n")).unwrap();
    manifest.routes.into_iter().next().unwrap()
}

fn empty(status: u16) -> StepResponse {
    StepResponse { status, ..StepResponse::ok("") }
}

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
fn schema_is_up_to_date() {
    expect_file!["../../../../docs/reference/pack.schema.json"].assert_eq(&format!("{:#}\n", *MANIFEST_SCHEMA));
}

#[test]
fn reports_several_problems_at_once() {
    assert_route_rejected(
        "verify = 'hmac'\nsource_key = {}\nkeep_headers = [1]\nresponse = 2.5",
        expect![[r#"
        pack.toml line 5: `routes[0].verify` must be a table or one of plain, basic, asana, discord, dropbox, gitea, github, gitlab, gmail, google-pubsub, hubspot, intercom, jira, linear, mailchimp, mailgun, meta, notion, paddle, pagerduty, sendgrid, shopify, slack, square, standard-webhooks, stripe, twilio, woocommerce, x, zendesk, zoom
        pack.toml line 6: `routes[0].source_key` must have exactly one of the keys header, pointer, pointers, field, first, body_except, base64
        pack.toml line 7: `routes[0].keep_headers[0]` must be a string
        pack.toml line 8: `routes[0].response` must be a table or one of receipt, flow"#]],
    );
    assert_route_rejected(
        "verify = 'basic'\n[[routes]]\npath = 'b'\nverify = 'plain'\nsecret = 's'",
        expect![[r#"
        pack.toml line 3: `routes[0].secret` is missing: add e.g. `secret = "webhook"`, the name of a file in the secrets directory
        pack.toml line 9: `routes[1].secret` has no effect when `verify` is `plain`: remove it or choose a scheme"#]],
    );
}

#[test]
fn omitted_keys_use_defaults() {
    let manifest = parse_manifest(MINIMAL).unwrap();
    assert_eq!(manifest.limits, GuestLimits::DEFAULT);
    assert_eq!(manifest.imports, [ImportName::Clock, ImportName::Random, ImportName::Log]);
    assert!(manifest.destinations.is_empty() && manifest.settings.is_empty());
    let route = &manifest.routes[0];
    assert_eq!(route.verification, Verification::Plain);
    assert_eq!((&route.dedup_key, &route.source_key), (&None, &None));
    assert_eq!((route.ordering, &route.response), (Ordering::None, &AckResponse::Receipt));
    assert_eq!(route.queue_class, QueueClassRule::Fixed(QueueClass::Default));
}

#[test]
fn parses_all_keys() {
    let text = r#"
        name = "acme"
        version = "1.2.3"
        imports = ["log", "config", "clock", "random"]
        destinations = ["crm", "mail"]
        build = { kind = "rust", path = "guest" }
        limits = { fuel = 5, memory_mib = 2, deadline_ms = 30, output_kib = 4, messages = 1, log_kib = 0, concurrency = 3 }
        settings = { greeting = "hello" }
        [[routes]]
        path = "hooks"
        verify = "github"
        secret = "webhook"
        ordering = "source"
        source_key = { pointer = "/repository/full_name" }
        failed_head = { retrying = "skip", failed = "block" }
        queue_class = { header = "X-GitHub-Event", values = { push = "interactive", status = "bulk" } }
        keep_headers = ["X-GitHub-Event"]
        response = { status = 204 }
    "#;
    let parsed = parse_with_build(text).unwrap();
    assert_eq!(parsed.build, BuildRule::Rust { path: "guest".into() });
    let manifest = parsed.manifest;
    assert_eq!(manifest.imports, ImportName::ALL);
    let limits = GuestLimits {
        fuel: 5,
        memory_bytes: 2 << 20,
        is_memory_default: false,
        deadline: Duration::from_millis(30),
        output_bytes: 4 << 10,
        messages: 1,
        log_bytes: 0,
        concurrency: 3,
        ..GuestLimits::DEFAULT
    };
    assert_eq!(manifest.limits, limits);
    assert_eq!(manifest.settings["greeting"], "hello");
    let route = &manifest.routes[0];
    assert_eq!(route.dedup_key, Some(KeyRule::Header(HeaderName::from_static("x-github-delivery"))));
    assert_eq!(route.source_key, Some(KeyRule::Pointer("/repository/full_name".to_owned())));
    assert_eq!(route.failed_head, FailedHeadPolicy { retrying: HeadPolicy::Skip, failed: HeadPolicy::Block });
    let queue_class = QueueClassRule::ByValue {
        location: KeyRule::Header(HeaderName::from_static("x-github-event")),
        classes: [("push".to_owned(), QueueClass::Interactive), ("status".to_owned(), QueueClass::Bulk)].into(),
        otherwise: QueueClass::Default,
    };
    assert_eq!(route.queue_class, queue_class);
    assert_eq!(manifest.queue_classes(), QueueClasses::ALL);
    assert_eq!(route.keep_headers, [HeaderName::from_static("x-github-event")]);
    assert_eq!(route.response, AckResponse::Constant(empty(204)));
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
fn parses_custom_signature_scheme() {
    let route = valid_route(
        r#"secret = "s"
        verify.scheme = "hmac"
        verify.hash = "sha512"
        verify.header = "X-Sig"
        verify.encoding = "base64"
        verify.form = { field = "v1" }
        verify.signed = ["timestamp", { literal = "." }, { header = "x-id" }, "body"]
        verify.timestamp = { field = "t", window_seconds = 60 }"#,
    );
    let Verification::Signature { scheme, secret } = route.verification else { panic!("{:?}", route.verification) };
    assert_eq!(secret.as_str(), "s");
    let expected = SignatureScheme {
        algorithm: Algorithm::Hmac { hash: SignatureHash::Sha512, key: KeyFormat::Raw },
        location: SignatureLocation::Header(HeaderName::from_static("x-sig")),
        form: SignatureFormat::Fields("v1".to_owned()),
        encoding: SignatureEncoding::Base64,
        signed: vec![
            SignedPart::Timestamp,
            SignedPart::Literal(".".to_owned()),
            SignedPart::Header(HeaderName::from_static("x-id")),
            SignedPart::Body,
        ],
        timestamp: Some(forebay_core::model::verification::TimestampRule {
            location: forebay_core::model::verification::TimestampLocation::Field("t".to_owned()),
            unit: forebay_core::model::verification::TimestampUnit::Seconds,
            window: Duration::from_secs(60),
        }),
    };
    assert_eq!(scheme, expected);
}

#[test]
fn unknown_key_suggests_closest_match() {
    assert_rejected(
        &MINIMAL.replace("verify", "verfy"),
        expect![[r#"
            pack.toml line 4: `routes[0].verify` is missing: add e.g. `verify = "github"`
            pack.toml line 6: `routes[0].verfy` is not a known key; did you mean `routes[0].verify`?"#]],
    );
    assert_rejected(
        &format!("colour = 1\n{MINIMAL}"),
        expect![
            "pack.toml line 1: `colour` is not a known key; expected one of api, build, connections, destinations, flows, forward, imports, limits, name, readers, routes, schedules, settings, state, statements, version"
        ],
    );
    assert_rejected(
        &format!("{PREAMBLE}[limits]\nmemory_mb = 3\n"),
        expect![[r#"
            pack.toml line 4: `limits.memory_mb` is not a known key; did you mean `limits.memory_mib`?"#]],
    );
}

#[test]
fn missing_key_error_includes_example() {
    assert_rejected(
        "",
        expect![[r#"
        pack.toml: `name` is missing: add e.g. `name = "github"`
        pack.toml: `version` is missing: add e.g. `version = "1.0.0"`"#]],
    );
    assert_rejected(
        PREAMBLE,
        expect![[
            r#"pack.toml: `routes` is missing: add e.g. `routes = [{ path = "hooks", verify = "plain", dedup_key = "body" }]`"#
        ]],
    );
    assert_route_rejected(
        "",
        expect![[r#"pack.toml line 3: `routes[0].verify` is missing: add e.g. `verify = "github"`"#]],
    );
    assert_route_rejected(
        "verify = \"github\"",
        expect![[
            r#"pack.toml line 3: `routes[0].secret` is missing: add e.g. `secret = "webhook"`, the name of a file in the secrets directory"#
        ]],
    );
    assert_route_rejected(
        "verify = \"plain\"\nordering = \"source\"",
        expect![
            "pack.toml line 3: `routes[0].source_key` is missing: add e.g. `source_key = { pointer = \"/repository/full_name\" }`"
        ],
    );
}

#[test]
fn rejects_keys_without_effect() {
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "build = { kind = \"rust\", locales = [\"de\"] }\n[[routes]]"),
        expect!["pack.toml line 4: `build.locales` has no effect unless `kind` is `typescript` or `javascript`"],
    );
    assert_route_rejected(
        "verify = \"plain\"\nsource_key = { header = \"x-id\" }",
        expect![[
            r#"pack.toml line 6: `routes[0].source_key` has no effect on an unordered route: remove it or add `ordering = "source"`"#
        ]],
    );
    assert_route_rejected(
        "verify = \"plain\"\nsecret = \"s\"",
        expect![
            "pack.toml line 6: `routes[0].secret` has no effect when `verify` is `plain`: remove it or choose a scheme"
        ],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "settings = { a = \"b\" }\n[[routes]]"),
        expect![[r#"pack.toml line 4: `settings` requires the `config` import: add `imports = ["config"]`"#]],
    );
    assert_route_rejected(
        "verify = { scheme = \"shared-token\", header = \"x-token\", hash = \"sha256\" }\nsecret = \"s\"",
        expect![
            "pack.toml line 5: `routes[0].verify` accepts only `scheme` and `header` or `query` for a shared token"
        ],
    );
}

#[test]
fn out_of_range_error_includes_bounds() {
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "limits = { memory_mib = 4096 }\n[[routes]]"),
        expect!["pack.toml line 4: `limits.memory_mib` must be an integer from 1 to 1024"],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "limits = { fuel = \"lots\" }\n[[routes]]"),
        expect!["pack.toml line 4: `limits.fuel` must be an integer from 1 to 1000000000000"],
    );
    assert_route_rejected(
        "verify = \"plain\"\nresponse = { status = 500 }",
        expect![
            "pack.toml line 6: `routes[0].response.status` must be from 200 to 299, or the provider would send the event again"
        ],
    );
    assert_rejected(
        &MINIMAL.replace("1.0.0", "1/0"),
        expect!["pack.toml line 3: `version` must be 1 to 64 letters, digits, `.`, `-`, `+` and `_`"],
    );
}

#[test]
fn rejects_invalid_names_and_enum_values() {
    assert_rejected(
        &MINIMAL.replace("\"acme\"\nversion", "\"Acme\"\nversion"),
        expect![
            "pack.toml line 2: `name` is invalid: `Acme` is not a valid pack name: use 1-63 characters (a-z, 0-9, `-`, `_`) starting with a letter or digit"
        ],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "imports = [\"confg\"]\n[[routes]]"),
        expect!["pack.toml line 4: `imports[0]` must be one of log, config, clock, random; did you mean `config`?"],
    );
    assert_rejected(
        &MINIMAL.replace("[[routes]]", "imports = [\"wasi:http\"]\n[[routes]]"),
        expect!["pack.toml line 4: `imports[0]` must be one of log, config, clock, random"],
    );
    assert_route_rejected(
        "verify = \"githup\"",
        expect![
            "pack.toml line 5: `routes[0].verify` must be a table or one of plain, basic, asana, discord, dropbox, gitea, github, gitlab, gmail, google-pubsub, hubspot, intercom, jira, linear, mailchimp, mailgun, meta, notion, paddle, pagerduty, sendgrid, shopify, slack, square, standard-webhooks, stripe, twilio, woocommerce, x, zendesk, zoom; did you mean `github`?"
        ],
    );
    assert_route_rejected(
        "verify = \"plain\"\ndedup_key = { pointer = \"id\" }",
        expect![
            "pack.toml line 6: `routes[0].dedup_key.pointer` must be a JSON pointer such as `/data/id`, with `~0` for `~` and `~1` for `/` in a name"
        ],
    );
    assert_rejected(
        &format!("{MINIMAL}[[routes]]\npath = \"acme\"\nverify = \"plain\"\n"),
        expect!["pack.toml line 4: `routes` contains `acme` twice"],
    );
    assert_rejected("name = ", expect![[r#"pack.toml line 1: string values must be quoted, expected literal string"#]]);
}

#[test]
fn keep_headers_rejects_secret_header() {
    assert_route_rejected(
        "secret = \"s\"\nverify = { scheme = \"shared-token\", header = \"x-token\" }\nkeep_headers = [\"X-Token\"]",
        expect![
            "pack.toml line 7: `routes[0].keep_headers` cannot contain `x-token`: it carries a secret that would be stored with the event"
        ],
    );
}

#[test]
fn rejects_unsigned_body_or_timestamp() {
    let hmac = |rest: &str| {
        format!("secret = \"s\"\nverify = {{ scheme = \"hmac\", header = \"x\", encoding = \"hex\", {rest} }}")
    };
    assert_route_rejected(
        &hmac("signed = [{ literal = \"a\" }]"),
        expect![[r#"pack.toml line 6: `routes[0].verify.signed` must contain "body": an unsigned body can be forged"#]],
    );
    assert_route_rejected(
        &hmac("timestamp = { header = \"x-time\" }"),
        expect![
            "pack.toml line 6: `routes[0].verify.timestamp` is not in `signed`: an unsigned timestamp can be forged"
        ],
    );
    assert_route_rejected(
        &hmac("signed = [\"timestamp\", \"body\"]"),
        expect![[
            r#"pack.toml line 6: `routes[0].verify.signed` contains "timestamp": specify its location with `timestamp = { header = ".." }`"#
        ]],
    );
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
fn parses_readers_with_defaults() {
    let text = format!(
        "{MINIMAL}[[readers]]\nname = \"contacts\"\ndestination = 'crm'\nmax_keys = 100\n\
         timeout_ms = 500\nresponse_kib = 64\ndecoded_statuses = [404]\n\
         [[readers]]\nname = \"deals\"\ndestination = 'crm'\nmax_keys = 1\n"
    );
    let manifest = parse_manifest(&text).unwrap();
    let contacts = manifest.reader("contacts").unwrap();
    assert_eq!(contacts.destination.as_str(), "crm");
    assert_eq!((contacts.keys_max, contacts.response_bytes_max), (100, 64 * 1_024));
    assert_eq!((contacts.timeout, &contacts.decoded_statuses[..]), (Some(Duration::from_millis(500)), &[404][..]));
    let deals = manifest.reader("deals").unwrap();
    assert_eq!((deals.timeout, deals.response_bytes_max), (None, 1_024 * 1_024));
    assert!(manifest.reader("unknown").is_none());
}

#[test]
fn rejects_invalid_readers() {
    let reader = |rest: &str| format!("{MINIMAL}[[readers]]\nname = \"contacts\"\n{rest}");
    let destination = "destination = 'crm'\n";
    assert_rejected(
        &reader("max_keys = 1\n"),
        expect![[r#"pack.toml line 7: `readers[0].destination` is missing: add e.g. `destination = "crm"`"#]],
    );
    assert_rejected(
        &reader(destination),
        expect!["pack.toml line 7: `readers[0].max_keys` is missing: add e.g. `max_keys = 100`"],
    );
    assert_rejected(
        &reader(&format!("{destination}max_key = 100\n")),
        expect![[r#"
            pack.toml line 7: `readers[0].max_keys` is missing: add e.g. `max_keys = 100`
            pack.toml line 10: `readers[0].max_key` is not a known key; did you mean `readers[0].max_keys`?"#]],
    );
    assert_rejected(
        &reader(&format!("{destination}max_keys = 0\n")),
        expect!["pack.toml line 10: `readers[0].max_keys` must be an integer from 1 to 1000"],
    );
    assert_rejected(
        &reader(&format!("{destination}max_keys = 1\ndecoded_statuses = [302]\n")),
        expect!["pack.toml line 11: `readers[0].decoded_statuses[0]` must be an integer from 400 to 499"],
    );
    let duplicate =
        reader(&format!("{destination}max_keys = 1\n[[readers]]\nname = \"contacts\"\n{destination}max_keys = 1\n"));
    assert_rejected(&duplicate, expect!["pack.toml line 7: `readers` contains `contacts` twice"]);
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
fn route_can_override_preset_defaults() {
    let route = valid_route;
    let sendgrid = route("verify = \"sendgrid\"\nsecret = \"s\"");
    assert_eq!(sendgrid.event_list, Some(EventList { pointer: String::new(), events_max: 5_000 }));
    let zoom = route("verify = \"zoom\"\nsecret = \"s\"");
    assert_eq!((zoom.handshake, zoom.dedup_key), (Some(Handshake::Zoom), Some(KeyRule::Body)));
    assert_eq!(zoom.response, AckResponse::Constant(empty(200)));
    let meta = route(
        "verify = \"meta\"\nsecret = \"s\"\nhandshake = { scheme = \"meta\", secret = \"t\" }\nresponse = \"receipt\"",
    );
    assert_eq!(meta.handshake, Some(Handshake::Meta { secret: "t".parse().unwrap() }));
    assert_eq!(meta.response, AckResponse::Receipt);
    let meta = route("verify = \"meta\"\nsecret = \"s\"");
    let secret = format!("{}-verify-token", meta.path).parse().unwrap();
    assert_eq!(meta.handshake, Some(Handshake::Meta { secret }));
    let graph = route("verify = \"plain\"\nhandshake = \"microsoft-graph\"\ndedup_key = \"body\"");
    assert_eq!((graph.handshake, graph.dedup_key), (Some(Handshake::MicrosoftGraph), Some(KeyRule::Body)));
    let basic = route("verify = \"basic\"\nsecret = \"s\"");
    assert_eq!(basic.verification, Verification::Basic { secret: "s".parse().unwrap() });
    let key = route("verify = { scheme = \"ed25519\", header = \"x-s\", encoding = \"hex\" }\nsecret = \"s\"");
    let Verification::Signature { scheme, .. } = key.verification else { panic!("{:?}", key.verification) };
    assert_eq!((scheme.algorithm, scheme.signed), (Algorithm::Ed25519, vec![SignedPart::Body]));
}

#[test]
fn rejects_invalid_handshakes_and_signatures() {
    for (route, expected) in [
        ("verify = \"plain\"\nhandshake = \"zoom\"", "requires the route's secret"),
        ("verify = \"plain\"\nhandshake = { scheme = \"dropbox\", secret = \"s\" }", "takes no secret"),
        ("verify = \"plain\"\nhandshake = \"dropbx\"", "dropbox"),
        ("verify = \"plain\"\ndedup_key = \"boddy\"", "body"),
        (
            "verify = { scheme = \"ed25519\", header = \"s\", encoding = \"hex\", hash = \"sha1\" }\nsecret = \"s\"",
            "public-key scheme",
        ),
        (
            "verify = { scheme = \"hmac\", header = \"s\", encoding = \"hex\", signed = [\"form\"] }\nsecret = \"s\"",
            "must contain \"uri\"",
        ),
        (
            "verify = { scheme = \"hmac\", header = \"s\", encoding = \"hex\", timestamp = { header = \"t\" } }\nsecret = \"s\"",
            "an unsigned timestamp",
        ),
    ] {
        let text = format!("{PREAMBLE}[[routes]]\npath = \"a\"\n{route}\n");
        let error = parse_manifest(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{route}: {error}");
    }
}

#[test]
fn custom_dedup_key_does_not_inherit_variants() {
    let policy = |keys: &str| valid_route(&format!("verify = 'stripe'\nsecret = 's'\n{keys}")).reused_key;
    assert_eq!(policy(""), ReusedKey::Variant);
    assert_eq!(policy("dedup_key = { pointer = '/id' }"), ReusedKey::Variant);
    assert_eq!(policy("dedup_key = { pointer = '/data/object/id' }"), ReusedKey::NewEvent);
}

#[test]
fn secret_headers_cannot_be_renamed() {
    assert_route_rejected(
        "verify = 'plain'\nheader_aliases = { Cookie = 'x-kept' }",
        expect!["pack.toml line 6: `routes[0].header_aliases` cannot rename `Cookie`: it carries a secret"],
    );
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
fn schedules_are_validated() {
    let parse = |keys: &str| parse_manifest(&format!("{PREAMBLE}[[schedules]]\nname = 'poll'\n{keys}"));
    assert_eq!(parse("every_seconds = 5").unwrap().schedules[0].cadence, Cadence::Every(Duration::from_secs(5)));
    parse("cron = '0 9 * * MON-FRI'\ntime_zone = 'Asia/Tokyo'").unwrap();
    for (keys, expected) in [
        ("", "or `cron` is required"),
        ("every_seconds = 5\ncron = '* * * * *'", "cannot be combined"),
        ("every_seconds = 5\ntime_zone = 'UTC'", "has no effect"),
        ("cron = 'daily'", "is invalid"),
        ("cron = '0 0 30 2 *'", "matches no date"),
        ("cron = '* * * * *'\ntime_zone = 'Mars'", "IANA"),
        ("every_seconds = 5\n[[routes]]\npath = 'poll'\nverify = 'plain'", "the path of a route"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn strictly_ordered_route_may_coalesce() {
    let route = valid_route(
        "verify = 'plain'\nordering = 'route'\ncoalescing = 'latest_by_source'\nsource_key = { pointer = '/id' }",
    );
    assert_eq!((route.coalescing, route.ordering), (Coalescing::LatestBySource, Ordering::Route));
}

#[test]
fn flows_need_no_route_and_have_names_of_their_own() {
    let parse = |keys: &str| parse_manifest(&format!("{PREAMBLE}{keys}"));
    let manifest = parse("flows = ['job']\nlimits = { child_depth = 2, children = 3 }").unwrap();
    assert_eq!((manifest.flows.len(), manifest.limits.child_depth, manifest.limits.children), (1, 2, 3));
    for (keys, expected) in [
        ("flows = ['a', 'a']", "contains `a` twice"),
        ("flows = ['a']\nroutes = [{ path = 'a', verify = 'plain' }]", "names a route or a schedule"),
        ("flows = ['a']\nschedules = [{ name = 'a', every_seconds = 5 }]", "names a route or a schedule"),
        ("flows = ['a']\napi.schedules = ['a']", "is not in `schedules`"),
        ("flows = ['a']\ndestinations = ['b']\n[forward]", "`flows` has no effect with `[forward]`"),
    ] {
        let error = parse(keys).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Only the host starts connect and disconnect flows. No request, webhook, child, timer or replay can take their place.
#[test]
fn connection_flows_need_no_route_and_cannot_be_started_otherwise() {
    let parse = |keys: &str| parse_manifest(&format!("{PREAMBLE}{keys}"));
    let table = "{ app = 'crm', on_connect = 'a', on_disconnect = 'b' }";
    let manifest = parse(&format!("connections = [{table}, {{ app = 'chat', on_connect = 'a' }}]")).unwrap();
    assert_eq!(manifest.connections[0].to_string(), "crm: a on connecting, b on disconnecting");
    assert!(manifest.flows.is_empty() && manifest.has_flow(&"b".parse().unwrap()));
    for (tables, keys, expected) in [
        (table, "flows = ['a']", "`connections[0].on_connect` `a` must not also be"),
        (table, "routes = [{ path = 'b', verify = 'plain' }]", "`connections[0].on_disconnect` `b` must not also be"),
        (table, "schedules = [{ name = 'a', every_seconds = 5 }]", "only the host may start this flow"),
        (table, "destinations = ['b']\n[forward]", "`connections` has no effect with `[forward]`"),
        ("{ app = 'crm' }", "", "or `on_disconnect` is required"),
        ("{ app = 'crm', on_connect = 'a', on_disconnect = 'a' }", "", "must differ from `on_connect`"),
        ("{ app = 'crm', on_connect = 'a' }, { app = 'crm', on_disconnect = 'b' }", "", "contains `crm` twice"),
    ] {
        let error = parse(&format!("connections = [{tables}]\n{keys}")).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn signal_route_has_a_key_but_no_order() {
    for (preset, _) in PRESETS.iter().filter(|(name, _)| ["github", "hubspot", "slack", "stripe"].contains(name)) {
        let keys = "secret = 's'\nsignal = 'paid'\nsource_key = { pointer = '/id' }\n[state]";
        let route = valid_route(&format!("verify = '{preset}'\n{keys}"));
        assert_eq!((route.signal.unwrap().as_str(), route.ordering), ("paid", Ordering::None));
    }
}

#[test]
fn route_answers_with_a_constant_or_the_flows_response() {
    let response = |keys: &str| valid_route(keys).response;
    let flow = |seconds, fallback| AckResponse::Flow { deadline: Duration::from_secs(seconds), fallback };
    assert_eq!(response("verify = 'plain'\nresponse = 'flow'"), flow(5, empty(202)));
    assert_eq!(response("verify = 'twilio'\nsecret = 's'\nresponse = 'flow'"), flow(5, empty(204)));
    assert_eq!(
        response("verify = 'twilio'\nsecret = 's'\nresponse.flow = { deadline_ms = 9000, fallback.status = 504 }"),
        flow(9, empty(504))
    );
    let constant =
        response("verify = 'plain'\nresponse = { status = 200, headers = { Retry-After = '1' }, body = 'ok' }");
    let AckResponse::Constant(StepResponse { headers, body, .. }) = constant else { panic!("{constant:?}") };
    assert_eq!((headers[0].name.as_str(), &body[..]), ("retry-after", &b"ok"[..]));
}

#[test]
fn signals_and_responses_are_validated() {
    const KEYED: &str = "source_key = { pointer = '/id' }";
    for (keys, expected) in [
        ("signal = 'callback'", "reserved for callback URLs"),
        (&format!("signal = 'a'\nordering = 'source'\n{KEYED}"), "ordering` has no effect on a signal"),
        ("signal = 'a'\nresponse = 'flow'", "a `signal` starts no flow"),
        ("event_list = { pointer = '' }\nresponse = 'flow'", "starts several flows"),
        (&format!("coalescing = 'source_projection'\n{KEYED}\nresponse = 'flow'"), "can skip the flow"),
        ("response = { status = 204, body = 'a' }", "response` has a body"),
        ("response = { body = 'a' }", "must have exactly one of the keys status, flow"),
        ("response.flow.deadline_ms = 60001", "must be an integer from 1 to 60000"),
        ("response.flow.fallback = { status = 200, headers.connection = 'close' }", "only the server may set"),
    ] {
        let text = format!("{PREAMBLE}[[routes]]\npath = 'a'\nverify = 'plain'\n{keys}");
        let error = parse_manifest(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    for keys in ["signal = 'a'", "response = 'flow'"] {
        let text =
            format!("{PREAMBLE}destinations = ['b']\n[forward]\n[[routes]]\npath = 'a'\nverify = 'plain'\n{keys}");
        assert!(parse_manifest(&text).unwrap_err().to_string().contains("with `[forward]`"));
    }
}

#[test]
fn destination_is_a_name_or_a_table() {
    let keys = "name = 'b'\nurl = 'HTTPS://Bücher.example:443/v1'\nhosts = ['*.cdn.example']\ntimeout_ms = 900000\n\
                attempts = 3\nretry_time_ms = 5000\nallow = [401, 503]";
    let expected = DeclaredDestination {
        url: Some("https://xn--bcher-kva.example/v1".parse().unwrap()),
        hosts: vec!["*.cdn.example".parse().unwrap()],
        timeout: Some(forebay_core::model::step::TIMEOUT_MAX),
        retries: Retries { attempts: Some(3), time: Some(Duration::from_secs(5)), allow: vec![401, 503] },
        ..DeclaredDestination::from("b".parse::<DestinationName>().unwrap())
    };
    let inline = format!("destinations = ['a', {{ {} }}]", keys.replace('\n', ", "));
    for text in [inline, format!("[[destinations]]\nname = 'a'\n[[destinations]]\n{keys}")] {
        let manifest = parse_manifest(&format!("{PREAMBLE}flows = ['f']\n{text}")).unwrap();
        assert_eq!((&manifest.destinations[0].url, &manifest.destinations[1]), (&None, &expected));
    }
}

#[test]
fn invalid_destination_is_reported_with_its_line() {
    for (keys, expected) in [
        ("url = 'api.example'", "`destinations[1].url` must begin with http:// or https://"),
        ("url = 'https://me:secret@b.example'", "`destinations[1].url` must not contain a user or a password"),
        ("url = 'https://b.example?key=secret'", "`destinations[1].url` must not contain a query"),
        ("url = 'https://{shop}.example'", "`destinations[1].url` must be one literal URL"),
        ("url = 'https://A.example:443/v1/'", "`destinations[1].url` is also the URL of `a`"),
        ("hosts = ['https://b.example']", "`destinations[1].hosts[0]` is invalid: expected a host such as"),
        ("hosts = ['b.example', 'B.example']", "`destinations[1].hosts` contains `b.example` twice"),
        ("timeout_ms = 900001", "`destinations[1].timeout_ms` must be an integer from 1 to 900000"),
        ("host = 'b.example'", "`destinations[1].host` is not a known key; did you mean `destinations[1].hosts`?"),
        ("attempts = 0", "`destinations[1].attempts` must be an integer from 1 to 1000000"),
        ("retry_time_ms = 0", "`destinations[1].retry_time_ms` must be an integer from 1 to 2592000000"),
        ("allow = [600]", "`destinations[1].allow[0]` must be an integer from 100 to 599"),
        ("attempts = 1\n[forward]", "`destinations[1].attempts` has no effect with `[forward]`"),
        ("allow = [503]\n[forward]", "`destinations[1].allow` has no effect with `[forward]`"),
        ("timeout_ms = 1\n[forward]", "`destinations[1].timeout_ms` has no effect with `[forward]`"),
    ] {
        let first = "[[destinations]]\nname = 'a'\nurl = 'https://a.example/v1'";
        let text = format!("{MINIMAL}{first}\n[[destinations]]\nname = 'b'\n{keys}");
        let error = parse_manifest(&text).unwrap_err().to_string();
        assert!(error.starts_with(&format!("pack.toml line 12: {expected}")) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn statements_belong_to_a_declared_destination_and_hide_nothing() {
    let parse = |tables: &str| parse_manifest(&format!("{PREAMBLE}flows = ['f']\ndestinations = ['db']\n{tables}"));
    let manifest = parse("[statements.db.get]\nsql = \"SELECT\\r\\n\\t1\"").unwrap();
    assert_eq!(manifest.destinations[0].statements["get"].sql, "SELECT\n\t1");
    let long = format!("[statements.db.get]\nsql = '{}'", "x".repeat(16_385));
    for (tables, expected) in [
        ("[statements.other.get]\nsql = 'SELECT 1'", "`statements.other` must be named after one of `destinations`"),
        ("[statements.db.'a b']\nsql = 'SELECT 1'", "must have a name of 1 to 63"),
        ("[statements.db.get]\ntext = 'SELECT 1'", "`statements.db.get.sql` is missing"),
        ("[statements.db.get]\nsql = \"SELECT 1 -- \\r, secret\"", "control character U+000D"),
        ("[statements.db.get]\nsql = \"SELECT \\u202e1\"", "control character U+202E"),
        ("[statements.db.get]\nsql = \"SELECT \\u001b[2K1\"", "control character U+001B"),
        ("[statements.db.get]\nsql = 'SELECT :a'\nkey = ['a']", "needs both `key` and `key_scope`"),
        ("[statements.db.get]\nsql = 'SELECT :a'\nkey_scope = 's'", "needs both `key` and `key_scope`"),
        (long.as_str(), "is too long"),
    ] {
        let error = parse(tables).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn implicit_import_may_also_be_declared() {
    let text = format!("imports = ['log']\nbuild = {{ kind = 'typescript' }}{MINIMAL}");
    assert_eq!(parse_manifest(&text).unwrap().imports, [ImportName::Log, ImportName::Clock, ImportName::Random]);
}

#[test]
fn route_of_an_app_needs_a_signature_and_an_account() {
    for (keys, expected) in [
        ("verify = 'plain'\napp = 'crm'\naccount = { pointer = '/a' }", "anyone could send events to any tenant"),
        ("verify = 'github'\napp = 'crm'\nsecret = 's'", "has no effect with `app`"),
        ("verify = 'gitlab'\napp = 'crm'", "add e.g. `account ="),
        ("verify = 'github'\nsecret = 's'\naccount = { pointer = '/a' }", "has no effect without an `app`"),
        ("verify = 'github'\napp = 'crm'\nshare_companion = true", "has no effect unless"),
    ] {
        let error = parse_manifest(&format!("name = 'p'\nversion = '1'\n[[routes]]\npath = 'a'\n{keys}")).unwrap_err();
        assert!(error.to_string().contains(expected), "{keys}: {error}");
    }
}

#[test]
fn value_of_the_wrong_type_lists_its_forms_plainly() {
    let text = "name = 'p'\nversion = '1'\nflows = ['f']\ndestinations = [{ name = 'api', idempotent = '/search' }]";
    let error = parse_manifest(text).unwrap_err().to_string();
    assert!(error.ends_with("must be true, false or an array of at most 64 strings"), "{error}");
}
