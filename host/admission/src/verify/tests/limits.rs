//! Tests of the limits on verification cost, and of what the signature of a form covers.

use super::*;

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

/// A signed form must not be replayable as a URL that authenticates a different body.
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

#[test]
fn form_signature_covers_bytes_that_are_not_utf8() {
    let mut twilio = Case::signed("twilio");
    twilio.body = b"id=M%EF%BF%BDller".to_vec();
    twilio.sign();
    assert_eq!(twilio.verify(), Ok(()));
    twilio.body = b"id=M%FCller".to_vec();
    assert_eq!(twilio.verify(), Err(Rejection::SignatureMismatch));
}

/// The signatures are from Twilio's SDK for Node.js, 6.4.1. Each comment shows the end of the URL that it signed.
#[test]
fn query_may_be_spelled_differently_but_must_have_the_signed_values() {
    let mut twilio = Case::signed("twilio");
    twilio.body = b"To=1".to_vec();
    for (query, signature, expected) in [
        ("to=a+b", "UbbntN5QIzTdnBwnVssKPN5gRC4=", Ok(())), // ?to=a+b
        ("to=a+b", "DIQeAjcu2wNSWiqSU21oFSJM10M=", Ok(())), // ?to=a%20b
        ("name=O%27Hara&at=a@b", "utJDVWiNyMEdCdNGU0Sb3imD3VE=", Ok(())), // ?name=O'Hara&at=a%40b
        ("n=%c3%a4&flag", "S2nid5KSY0TKJyqQ5bhsXSEhDLA=", Ok(())), // :443/sms?n=%C3%A4&flag=
        ("to=+1", "Hc9W+fRrQWi3j+ZpZUkOZCc0G3E=", Err(Rejection::SignatureMismatch)), // ?to=%2B1
        ("a=1&b=2", "Z1RWpJMeDBSvX3NESf0fyXTfgvw=", Err(Rejection::SignatureMismatch)), // ?a=1%26b%3D2
        ("n=%FC", "aLCjk76hCJw2FZnUz2jvE4Vv2Gw=", Err(Rejection::SignatureMismatch)), // ?n=%EF%BF%BD
    ] {
        let uri = format!("https://www.example.com/sms?{query}");
        twilio.replace("x-twilio-signature", signature.as_bytes());
        let request = SignedRequest { uri: &uri, ..twilio.request() };
        assert_eq!(verify(&twilio.verification, request, &twilio.secrets, twilio.now), expected, "{query}");
    }
}

#[test]
fn signed_digest_ignores_the_spelling_of_the_query() {
    let twilio = Case::signed("twilio");
    let [escaped, with_plus, other] = ["to=a%20b", "to=a+b", "to=a%2Bb"].map(|query| {
        let uri = format!("https://www.example.com/sms?{query}");
        let request = SignedRequest { uri: &uri, ..twilio.request() };
        signed_digest("crm", &twilio.verification, request, twilio.now).unwrap()
    });
    assert_eq!(escaped, with_plus);
    assert_ne!(escaped, other);
}
