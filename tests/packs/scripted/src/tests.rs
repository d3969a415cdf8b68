//! Runs scripts on the SDK's test host.

use forebay_sdk::testing::{RunFailure, TestHost, event, start_event};

use super::*;

fn run(host: &mut TestHost, ops: Value) -> Result<Value, RunFailure> {
    let output = host.flow(&event(&[], json!({ "key": "k", "ops": ops }).to_string()))?.unwrap();
    Ok(serde_json::from_str(&output.note.unwrap()).unwrap())
}

#[test]
fn shared_scenarios_end_as_on_a_real_host() {
    let scenarios: BTreeMap<String, Value> = serde_json::from_str(include_str!("../../scenarios.json")).unwrap();
    for (name, scenario) in scenarios {
        let mut host = TestHost::new();
        for stub in scenario["responses"].as_array().unwrap() {
            let mut response = HttpResponse::empty(stub["status"].as_u64().unwrap() as u16);
            for (header, value) in stub["headers"].as_object().into_iter().flatten() {
                response = response.header(header, value.as_str().unwrap());
            }
            let delay = Duration::from_millis(stub["after_ms"].as_u64().unwrap_or(0));
            host = host.respond_with("api", Ok(response)).after(delay);
        }
        if scenario["result"] == "cancelled" {
            host = host.cancel();
        }
        let result = run(&mut host, scenario["ops"].clone()).unwrap_or_else(|failure| failure.class.into());
        let requests = Value::from_iter(host.requests().iter().map(|request| request.path.as_str()));
        assert_eq!((&requests, &result), (&scenario["requests"], &scenario["result"]), "{name}");
    }
}

#[test]
fn burst_is_collected_and_replaced() {
    const SECOND: Duration = Duration::from_secs(1);
    let message = |n: u32| forebay_sdk::Event {
        source_key: Some("k".to_owned()),
        ..start_event("child", &json!({ "n": n, "ops": ["events", {"sleep": 60_000}] }))
    };
    let host = TestHost::new().collect(Collect::max_wait(SECOND * 30).quiet(SECOND * 2));
    let mut host = host.when_running(WhenRunning::Replace).event(&message(2)).after(SECOND);
    assert_eq!(host.flow(&message(1)).unwrap().unwrap().note.unwrap(), r#"["events 1 2","slept"]"#);
    assert_eq!(host.elapsed(), SECOND * 63);
    assert!(host.event(&message(4)).after(SECOND * 9).flow(&message(3)).unwrap_err().is_cancelled());
}

#[test]
fn script_uses_every_kind_of_step() {
    let mut host = TestHost::new().respond("api", 200, &1).callback(&2).child("child", &3).child("child", &4);
    let ops = json!([
        "callback",
        {"race": [{"wait": {"name": "n", "key": "k"}}, {"seq": [{"sleep": 5}, {"call": {"body": "{callback}"}}]}]},
        {"wait_callback": {}},
        {"signal": {"name": "n", "key": "k", "body": true}},
        {"join": [{"wait": {"name": "n", "key": "k"}}, {"wait": {"name": "n", "key": "k", "timeout_ms": 1}}]},
        {"repeat": {"times": 2, "width": 2, "op": {"child": {"ops": [], "source_key": "{index}"}}}},
        {"respond": {"detached": true}},
    ]);
    let results = run(&mut host, ops);
    let url = format!("url {}", String::from_utf8_lossy(&host.requests()[0].body));
    let expected = json!([url, "slept", "200 1", "signal 2", "sent", "signal true", "timeout", "2", "responded"]);
    assert_eq!(results, Ok(expected));
}

#[test]
fn script_times_out_keeps_records_and_continues() {
    let mut host = TestHost::new().respond("api", 200, &1).after(Duration::from_secs(5));
    let claim = json!({"write_records": [{"key": "a", "value": 1, "if_unchanged": true}, {"key": "b", "value": 2}]});
    let timeout = json!({"timeout": {"ms": 500, "ops": [{"call": {}}]}});
    let ops = json!([timeout, "now", claim, {"list_records": {"limit": 1}}, claim, {"get_records": ["b", "c"]}]);
    let expected =
        ["elapsed", "now 1700000000500", "error conflict", "records a=1", "next a", "written", "records b=2"];
    assert_eq!(run(&mut host, json!([claim, {"continue": {"ops": ops}}])), Ok(json!(expected)));
}

#[test]
fn script_reads_sends_and_passes_on_blobs() {
    let mut host = TestHost::new().respond("api", 200, &"abc").respond("api", 200, &1).child("child", &2);
    let ops = json!([
        {"call": {"path": "/file", "store": true}},
        {"read_blob": {"offset": 2}},
        {"hash_blob": {"offset": 1, "length": 3}},
        {"call": {"method": "PUT", "blob": {"length": 2}}},
        {"child": {"ops": []}},
    ]);
    let hash = "sha256 ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(run(&mut host, ops), Ok(json!(["200 blob 5", "read bc\"", hash, "200 1", "result 2"])));
    assert_eq!(host.requests()[1].body, b"\"a");
    assert_eq!(serde_json::from_slice::<Script>(&host.children()[0].input).unwrap().blob.unwrap().size(), 5);
}

#[test]
fn failure_propagates_only_from_try() {
    let sleep = json!({"sleep": 5});
    let ops = json!([sleep, sleep, {"compensate": [sleep]}]);
    let mut host = TestHost::new().cancel();
    assert!(run(&mut host, ops).unwrap_err().is_cancelled());
    assert_eq!(host.elapsed(), Duration::from_millis(5));

    let mut host = TestHost::new().respond("api", 200, &1).cancel();
    let undo = json!({"compensate": [{"call": {"path": "/undo"}}]});
    let failure = run(&mut host, json!([{"try": {"ops": [sleep], "catch": [undo]}}]));
    assert!(failure.unwrap_err().is_cancelled());
    assert_eq!(host.requests()[0].path, "/undo");
}
