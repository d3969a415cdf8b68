//! Tests of the headers of a message's request: those that its flow has set, and those that the host adds.

use bytes::Bytes;
use forebay_core::http::{Redirects, Scope};
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::RESERVED_HEADERS;
use http::Method;

use super::*;
use crate::sign::InvalidSecret;

const NOW: Timestamp = Timestamp::from_millis(1_649_367_553_999);

fn payload(headers: &[(&str, &[u8])]) -> Payload {
    Payload {
        id: MessageId::from_bytes([1; 16]),
        idempotency_key: "msg_1".to_owned(),
        content_type: "application/json".to_owned(),
        headers: headers
            .iter()
            .map(|(name, value)| Header { name: (*name).to_owned(), value: Bytes::copy_from_slice(value) })
            .collect(),
        body: Bytes::from_static(b"{}"),
        failed_attempts: 0,
        uncertain_attempts: 0,
        accounts: Default::default(),
        failing_since: None,
        step: None,
        work_item_id: None,
        trace: None,
    }
}

fn build(payload: &Payload, secrets: &[Secret]) -> Result<HeaderMap, AttemptResult> {
    let scope = Scope {
        base: &"http://sink.example/".parse().unwrap(),
        hosts: &[],
        redirect_hosts: &[],
        redirects: Redirects::Repeating,
    };
    let identity =
        Identity { tenant: &"acme".parse().unwrap(), idempotency_header: &"x-key".parse().unwrap(), secrets };
    let mut headers = sender_headers(payload)?;
    identity.add_to(&mut headers, &scope.first(Method::POST, "").unwrap(), payload, NOW)?;
    Ok(headers)
}

fn build_one(payload: Payload) -> Result<HeaderMap, AttemptResult> {
    build(&payload, &[])
}

#[test]
fn request_has_host_and_custom_headers() {
    let headers = build_one(payload(&[("x-a", b"1"), ("x-a", b"2"), ("x-bytes", &[0xff])])).unwrap();
    assert_eq!(headers["content-type"], "application/json");
    assert_eq!(headers["forebay-tenant"], "acme");
    assert_eq!(headers["webhook-id"], "msg_1");
    assert_eq!(headers["webhook-timestamp"], "1649367553");
    assert_eq!(headers.get_all("x-a").iter().collect::<Vec<_>>(), ["1", "2"]);
    assert_eq!(headers["x-bytes"].as_bytes(), [0xff]);
    assert!(!headers.contains_key("webhook-signature"), "no secret means no signature");
}

#[test]
fn reserved_headers_are_rejected_in_any_case() {
    for reserved in
        RESERVED_HEADERS.into_iter().chain(["proxy-authorization", "webhook-id", "webhook-signature", "webhook-x"])
    {
        for name in [reserved.to_owned(), reserved.to_uppercase()] {
            let result = build_one(payload(&[(&name, b"x")]));
            assert!(matches!(result, Err(AttemptResult::Permanent { status: None, .. })), "{name}: {result:?}");
        }
    }
}

#[test]
fn header_count_is_limited() {
    let headers = |count| vec![("x-a", b"1".as_slice()); count];
    assert!(build_one(payload(&headers(HEADERS_MAX))).is_ok());
    assert!(matches!(
        build_one(payload(&headers(HEADERS_MAX + 1))),
        Err(AttemptResult::Permanent { status: None, .. })
    ));
    assert!(build_one(payload(&headers(100_000))).is_err());
}

#[test]
fn header_injection_is_rejected_without_leaking_values() {
    let results = [
        build_one(payload(&[("x-a", b"secret\r\nx-b: 1")])),
        build_one(payload(&[("x-a\r\nx-b", b"secret")])),
        build_one(payload(&[("", b"secret")])),
        build_one(Payload { content_type: "text/secret\n".to_owned(), ..payload(&[]) }),
        build_one(Payload { idempotency_key: "secret\r\n".to_owned(), ..payload(&[]) }),
        build_one(Payload { idempotency_key: "secretä".to_owned(), ..payload(&[]) }),
        build_one(Payload { idempotency_key: " secret".to_owned(), ..payload(&[]) }),
        build_one(Payload { idempotency_key: String::new(), ..payload(&[]) }),
    ];
    for result in results {
        let error = result.unwrap_err();
        assert!(matches!(error, AttemptResult::Permanent { status: None, .. }));
        assert!(!error.error().unwrap().contains("secret"), "{error:?}");
    }
}

#[test]
fn invalid_secret_fails_instead_of_sending_unsigned() {
    let secrets = [Secret::new(b"whsec_not base64".to_vec())];
    let result = build(&payload(&[]), &secrets);
    assert_eq!(result.unwrap_err(), AttemptResult::Misconfigured(InvalidSecret.to_string()));
}
