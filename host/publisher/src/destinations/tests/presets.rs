//! Runs the destination and the sample responses of each API preset.

use std::collections::BTreeSet;

use forebay_core::http::Verdict;
use forebay_core::model::time::Timestamp;
use http::{HeaderMap, Method, StatusCode};
use serde_json::{Value, json};

use crate::destinations::*;

const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

fn parse(document: &Value) -> Result<Destination, String> {
    let limits = InFlightMax { messages: 200, bytes: 64 << 20 };
    parse_destination(&"api".parse().unwrap(), &document.to_string(), limits).map_err(|problems| problems.join("\n"))
}

/// Returns the verdict on a sample response, and the index of the rule that has decided.
fn judge(destination: &Destination, case: &Value) -> (Verdict, Option<usize>) {
    let method = case["method"].as_str().unwrap_or("POST").parse().unwrap();
    let status = StatusCode::from_u16(case["status"].as_u64().unwrap().try_into().unwrap()).unwrap();
    let headers = case["headers"].as_object().into_iter().flatten();
    let headers: HeaderMap =
        headers.map(|(name, value)| (name.parse().unwrap(), value.as_str().unwrap().parse().unwrap())).collect();
    let body = case["body"].as_str().unwrap_or_default().as_bytes();
    let mut rules = destination
        .http()
        .unwrap()
        .response_rules
        .iter()
        .enumerate()
        .filter(|(_, rule)| rule.applies_to(&method, status));
    let by_rule = rules.find_map(|(index, rule)| Some((rule.judge(&headers, body, NOW)?, Some(index))));
    by_rule.unwrap_or((Verdict::of(status, &headers, NOW), None))
}

#[test]
fn every_preset_gives_a_destination_that_judges_its_samples() {
    for ApiPreset { name, evidence, .. } in ApiPreset::all() {
        let mut document = evidence["example"]["destination"].clone();
        document["preset"] = (*name).into();
        let destination = parse(&document).unwrap_or_else(|problems| panic!("{name}: {problems}"));
        assert_eq!(destination.access.credential, name.parse().ok(), "{name}");
        let mut used = BTreeSet::new();
        for case in evidence["cases"].as_array().unwrap() {
            let wait = case["wait_ms"].as_u64().map(Duration::from_millis);
            let expected = match case["verdict"].as_str().unwrap() {
                "success" => Verdict::Success,
                "answer" => Verdict::Answer,
                "refused" => Verdict::Refused,
                "throttled" => Verdict::Throttled(wait),
                "transient" => Verdict::Transient(wait),
                "uncertain" => Verdict::Uncertain(wait),
                "unauthorized" => Verdict::Unauthorized(wait),
                other => panic!("{name}: unknown verdict {other}"),
            };
            let (verdict, rule) = judge(&destination, case);
            assert_eq!(verdict, expected, "{name}: {case}");
            used.extend(rule);
        }
        assert_eq!(used.len(), destination.http().unwrap().response_rules.len(), "{name}: every rule needs a case");
    }
}

#[test]
fn openai_may_take_ten_minutes_unless_a_tenant_owns_the_destination() {
    let limits = InFlightMax { messages: 200, bytes: 64 << 20 };
    for (name, document, seconds) in [
        ("api", json!({"preset": "openai"}), Some(600)),
        ("api", json!({"preset": "openai", "deadline_ms": 900_000}), Some(900)),
        ("api", json!({"preset": "openai", "deadline_ms": 900_001}), None),
        ("acme.api", json!({"preset": "openai"}), Some(15)),
        ("acme.api", json!({"preset": "openai", "deadline_ms": 600_000}), None),
    ] {
        let parsed = parse_destination(&name.parse().unwrap(), &document.to_string(), limits);
        let deadline = parsed.as_ref().ok().map(|destination| destination.write_deadline.as_secs());
        assert_eq!(deadline, seconds, "{name} {document}: {:?}", parsed.err());
    }
}

#[test]
fn presets_declare_searches_safe_but_no_request_that_creates_something() {
    let mutation = r#"{"query":"mutation { create }"}"#;
    for (preset, safe, unsafe_path) in [
        ("slack", "/conversations.history", "/chat.postMessage"),
        ("hubspot", "/crm/v3/objects/contacts/search", "/crm/v3/objects/contacts"),
        ("notion", "/v1/data_sources/7/query", "/v1/pages"),
        ("openai", "/chat/completions", "/batches"),
        ("github", "/graphql", "/graphql"),
        ("shopify", "/admin/api/2026-01/graphql.json", "/admin/api/2026-01/graphql.json"),
    ] {
        let idempotence = parse(&json!({"preset": preset})).unwrap().http().unwrap().idempotence.clone();
        assert!(idempotence.covers(&Method::POST, safe, br#"{"query":"{ id }"}"#), "{preset}");
        assert!(!idempotence.covers(&Method::POST, unsafe_path, mutation.as_bytes()), "{preset}");
        assert_eq!(idempotence.key_lifetime, None, "{preset}");
    }
}

#[test]
fn presets_tell_harmless_writes_from_similar_ones_that_add_something() {
    let assignees = r#"{"assignees":["a"]}"#;
    let task = r#"{"assignees":["a"],"agent_assignment":{}}"#;
    let github = [
        ("PATCH /repos/o/r/issues/7", assignees, true),
        ("PATCH /repos/o/r/issues/7", task, false),
        ("POST /repos/o/r/issues/7/assignees", assignees, true),
        ("POST /repos/o/r/issues/7/assignees", task, false),
        ("POST /repos/o/r/issues/7/labels", r#"["bug"]"#, true),
        ("POST /repos/o/r/issues/7/comments", "{}", false),
    ];
    let google = [
        ("POST /calendar/v3/freeBusy", r#"{"items":[]}"#, true),
        ("POST /gmail/v1/users/me/watch", r#"{"topicName":"a"}"#, true),
        ("POST /gmail/v1/users/me/messages/7/modify", r#"{"addLabelIds":["a"]}"#, true),
        ("POST /gmail/v1/users/me/messages/batchModify", r#"{"ids":["7"]}"#, true),
        ("POST /gmail/v1/users/me/messages/send", "{}", false),
        ("POST /calendar/v3/users/me/calendarList/watch", "{}", false),
        ("POST /v1/projects/p/databases/d/documents/freeBusy", r#"{"fields":{}}"#, false),
        ("POST /v1/projects/p/databases/d/documents/users/7/watch", r#"{"fields":{}}"#, false),
    ];
    let salesforce = [
        ("PATCH /services/data/v62.0/sobjects/Case/7", r#"{"Status":"Closed"}"#, true),
        ("PATCH /services/data/v62.0/sobjects/Case/7", r#"{"Comments":"a"}"#, false),
        ("PATCH /services/data/v62.0/sobjects/Case/Key__c/7", r#"{"Status":"Closed"}"#, true),
        ("PATCH /services/data/v62.0/sobjects/Case/Key__c/7", r#"{"comments":"a"}"#, false),
        ("POST /services/data/v62.0/sobjects/Case/Id", "{}", false),
    ];
    let hubspot = [
        ("POST /crm/v3/objects/contacts/batch/upsert", "{}", true),
        ("POST /crm/v3/objects/contacts/batch/create", "{}", false),
        ("POST /crm/v3/objects/contacts/merge", "{}", false),
    ];
    let microsoft = [
        ("POST /me/calendar/getSchedule", "{}", true),
        ("PATCH /subscriptions/7", "{}", true),
        ("POST /subscriptions", "{}", false),
        ("PUT /me/drive/root:/rename.txt:/content", "text", true),
        ("PUT /me/drive/root:/a.txt:/content?@microsoft.graph.conflictBehavior=replace", "text", true),
        ("PUT /me/drive/root:/a.json:/content?@microsoft.graph.conflictBehavior=rename", "{}", false),
    ];
    let linear = [
        ("POST /graphql", r#"{"query":"{ id }"}"#, true),
        ("POST /graphql", r#"{"query":"mutation { create }"}"#, false),
    ];
    for (preset, cases) in [
        ("github", github.as_slice()),
        ("github-app", github.as_slice()),
        ("google", google.as_slice()),
        ("google-service-account", google.as_slice()),
        ("salesforce", salesforce.as_slice()),
        ("hubspot", hubspot.as_slice()),
        ("microsoft-graph", microsoft.as_slice()),
        ("linear", linear.as_slice()),
    ] {
        let idempotence = ApiPreset::find(preset).unwrap().idempotence();
        for &(request, body, expected) in cases {
            let (method, path) = request.split_once(' ').unwrap();
            let is_safe = idempotence.is_safe(&method.parse().unwrap(), path, body.as_bytes());
            assert_eq!(is_safe, expected, "{preset}: {request} {body}");
        }
    }
}

#[test]
fn idempotent_is_a_flag_or_a_list_on_the_command_line() {
    let value = |text| parse_destination_value("idempotent", text);
    assert_eq!(["true", "/a, PATCH /b/*"].map(value), [json!(true), json!(["/a", "PATCH /b/*"])]);
}

#[test]
fn own_keys_take_precedence_over_the_preset() {
    let own = json!({"preset": "notion", "url": "https://a.example/", "credential": null, "headers": {"a": "1"}});
    let destination = parse(&own).unwrap();
    assert_eq!((destination.http().unwrap().url.host(), &destination.access.credential), (Some("a.example"), &None));
    assert_eq!(
        Vec::from_iter(destination.http().unwrap().headers.iter().map(|(name, _)| name.as_str())),
        ["a", "notion-version"]
    );
}

#[test]
fn mistakes_name_their_key() {
    let rules = |rule: Value| json!({"preset": "stripe", "response_rules": [rule]});
    let headers = |name: &str| json!({"preset": "stripe", "headers": {name: "1"}});
    for (document, expected) in [
        (json!({"preset": "hubspt"}), "; did you mean `hubspot`?"),
        (json!({"preset": 1}), "`destinations.api.preset` must be one of aws-s3, aws-sqs, "),
        (json!({"preset": "aws-sqs"}), "url` is missing: add e.g. `url = \"https://sqs.eu-west-1.amazonaws.com\"`"),
        (rules(json!({"statuses": [200], "means": "throtled"})), "did you mean `throttled`?"),
        (rules(json!({"statuses": [99], "means": "refused"})), "statuses[0]` must be an integer from 200 to 599"),
        (rules(json!({"means": "refused"})), "response_rules[0].statuses` is missing"),
        (rules(json!({"statuses": [200], "pointer": "a", "means": "refused"})), "response_rules[0]` needs a `pointer`"),
        (json!({"preset": "stripe", "idempotent": ["search"]}), "idempotent` contains `search`: expected a path"),
        (json!({"preset": "stripe", "idempotent": "yes"}), "idempotent` must be true, false or an array of"),
        (headers("Authorization"), "use a `credential` instead"),
        (headers("host"), "headers.host` is reserved"),
        (headers("forebay_tenant"), "is reserved"),
        (headers("Idempotency-Key"), "is the `idempotency_header`"),
    ] {
        let problems = parse(&document).unwrap_err();
        assert!(problems.contains(expected), "{document}: {problems}");
    }
}

#[test]
fn creation_command_names_the_preset_of_the_url() {
    let command = |url: &str| {
        let name: DestinationName = "api".parse().unwrap();
        ApiPreset::creation_command(&DeclaredDestination { url: url.parse().ok(), ..name.into() }, None)
    };
    let stripe = "forebay destination set api preset=stripe url=https://api.stripe.com/v1";
    assert_eq!(command("https://api.stripe.com/v1"), stripe);
    assert!(command("https://api.github.com").contains(" preset=github "));
    assert!(!command("https://api.github.com.example").contains("preset"));
}

#[test]
fn creation_command_names_a_credential() {
    for (name, app, expected) in [
        ("slack", None, "preset=slack"),
        ("slack", Some("slack"), "preset=slack"),
        ("slack", Some("bot"), "preset=slack credential=bot"),
        ("marketo", None, "preset=marketo url=https://…"),
        ("crm", Some("crm"), "url=https://… credential=crm"),
    ] {
        let (declared, app) = (name.parse::<DestinationName>().unwrap().into(), app.map(|app| app.parse().unwrap()));
        let command = ApiPreset::creation_command(&declared, app.as_ref());
        assert_eq!(command, format!("forebay destination set {name} {expected}"));
    }
}
