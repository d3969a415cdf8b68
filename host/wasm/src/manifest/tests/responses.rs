//! How a route answers a request, and routes that send a signal instead of starting a flow.

use super::*;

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
