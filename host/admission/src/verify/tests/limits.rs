//! Tests of the limits on verification cost, and of what the signature of a form covers.

use super::*;

// ADM-1, ADM-4
#[test]
fn form_fields_and_signature_count_are_limited() {
    let fields = |count: usize| (0..count).map(|field| format!("f{field}=v")).collect::<Vec<_>>().join("&");
    for (count, expected) in [(1_024, Ok(())), (1_025, Err(Rejection::SignatureMalformed))] {
        let mut twilio = Case::signed("twilio");
        twilio.body = fields(1).into();
        twilio.sign();
        twilio.body = fields(count).into();
        if expected.is_ok() {
            twilio.sign();
        }
        assert_eq!(twilio.verify(), expected, "{count} fields");
    }
    let mut stripe = Case::signed("stripe");
    let valid = stripe.signature_header();
    let invalid = format!(",v1={}", "0".repeat(64));
    for (extra, expected) in [(7, Ok(())), (8, Err(Rejection::SignatureMalformed))] {
        stripe.replace("stripe-signature", format!("{valid}{}", invalid.repeat(extra)).as_bytes());
        assert_eq!(stripe.verify(), expected, "{extra} extra signatures");
    }
}

// ADM-4: A signed form must not be replayable as a URL that authenticates a different body.
#[test]
fn body_hash_must_be_last_query_parameter() {
    let mut twilio = Case::signed("twilio");
    let hash = HEXLOWER_PERMISSIVE.encode(&Sha256::digest(&twilio.body));
    for (query, expected) in [
        (format!("a=1&bodySHA256={hash}"), Ok(())),
        (format!("a=1&bodySHA256={hash}&From=x"), Err(Rejection::SignatureMismatch)),
        (format!("a=1&bodySHA256={}", "0".repeat(64)), Err(Rejection::SignatureMismatch)),
        ("a=1&bodySHA256=".to_owned(), Err(Rejection::SignatureMismatch)),
        ("a=1&bodySHA256=x".to_owned(), Err(Rejection::SignatureMalformed)),
    ] {
        let uri = format!("https://www.example.com/sms?{query}");
        let signature = key::keyed_hash(SignatureHash::Sha1, b"secret key", &[&uri]);
        twilio.replace("x-twilio-signature", BASE64.encode(&signature).as_bytes());
        let request = SignedRequest { uri: &uri, ..twilio.request() };
        assert_eq!(verify(&twilio.verification, request, &twilio.secrets, twilio.now), expected, "{query}");
    }
}

// ADM-1
#[test]
fn form_signature_covers_bytes_that_are_not_utf8() {
    let mut twilio = Case::signed("twilio");
    twilio.body = b"id=M%EF%BF%BDller".to_vec();
    twilio.sign();
    assert_eq!(twilio.verify(), Ok(()));
    twilio.body = b"id=M%FCller".to_vec();
    assert_eq!(twilio.verify(), Err(Rejection::SignatureMismatch));
}
