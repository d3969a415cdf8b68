//! Tests of the responses to handshakes.

use super::*;

fn secrets() -> Vec<Secret> {
    vec![Secret::new(*b"secret"), Secret::new(*b"older")]
}

fn meta() -> Handshake {
    Handshake::Meta { secret: "token".parse().unwrap() }
}

fn query_reply(handshake: &Handshake, method: Method, query: &str) -> Option<Result<HandshakeReply, Rejection>> {
    let uri: Uri = format!("/in/acme/p?{query}").parse().unwrap();
    parse_challenge(handshake, &method, &uri).map(|challenge| reply(handshake, challenge, &uri, &secrets()))
}

fn text_reply(body: &str) -> Option<Result<HandshakeReply, Rejection>> {
    Some(Ok(HandshakeReply::Text(body.to_owned())))
}

#[test]
fn query_challenge_is_echoed_only_by_its_handshake() {
    assert_eq!(query_reply(&Handshake::Dropbox, Method::GET, "challenge=a%2Bb+c"), text_reply("a+b c"));
    let graph = query_reply(&Handshake::MicrosoftGraph, Method::POST, "validationToken=Validation%3a+Testing");
    assert_eq!(graph, text_reply("Validation: Testing"));
    for (handshake, method, query) in [
        (Handshake::Dropbox, Method::POST, "challenge=x"),
        (Handshake::Dropbox, Method::GET, "validationToken=x"),
        (Handshake::MicrosoftGraph, Method::GET, "validationToken=x"),
        (Handshake::MicrosoftGraph, Method::POST, ""),
        (Handshake::X, Method::POST, "crc_token=x"),
        (Handshake::Slack, Method::GET, "challenge=x"),
        (meta(), Method::GET, "hub.mode=unsubscribe&hub.verify_token=secret&hub.challenge=1"),
    ] {
        assert_eq!(query_reply(&handshake, method, query), None, "{handshake:?} {query}");
    }
}

#[test]
fn meta_challenge_requires_valid_verify_token() {
    let respond = |token: &str| {
        query_reply(&meta(), Method::GET, &format!("hub.mode=subscribe&hub.verify_token={token}&hub.challenge=11582"))
    };
    assert_eq!((respond("secret"), respond("older")), (text_reply("11582"), text_reply("11582")));
    for wrong in ["", "Secret", "secre", "secret%00"] {
        assert_eq!(respond(wrong), Some(Err(Rejection::HandshakeDenied)), "{wrong}");
    }
    let no_token = query_reply(&meta(), Method::GET, "hub.mode=subscribe&hub.challenge=11582");
    assert_eq!(no_token, Some(Err(Rejection::HandshakeDenied)));
}

#[test]
fn oversized_or_malformed_challenge_is_rejected() {
    let longest = "x".repeat(CHALLENGE_BYTES_MAX);
    assert_eq!(query_reply(&Handshake::Dropbox, Method::GET, &format!("challenge={longest}")), text_reply(&longest));
    let malformed = Some(Err(Rejection::HandshakeMalformed));
    assert_eq!(query_reply(&Handshake::Dropbox, Method::GET, &format!("challenge={longest}x")), malformed);
    let token = "x".repeat(SIGNED_TOKEN_BYTES_MAX);
    assert!(query_reply(&Handshake::X, Method::GET, &format!("crc_token={token}")).unwrap().is_ok());
    for token in [format!("{token}x"), String::new(), "%7B%22forged%22%3A1%7D".to_owned(), "a+b".to_owned()] {
        assert_eq!(query_reply(&Handshake::X, Method::GET, &format!("crc_token={token}")), malformed, "{token}");
    }
    let body = format!(r#"{{"type":"url_verification","challenge":"{longest}x"}}"#);
    assert_eq!(reply_to_body(&Handshake::Slack, body.as_bytes(), || None), Ok(None), "a signed body is stored");
}

#[test]
fn x_and_zoom_tokens_are_signed() {
    let crc = query_reply(&Handshake::X, Method::GET, "crc_token=plain").unwrap().unwrap();
    assert_eq!(
        crc,
        HandshakeReply::Json(format!(r#"{{"response_token":"sha256={}"}}"#, BASE64.encode(&expected_hmac())))
    );
    let body = br#"{"event":"endpoint.url_validation","payload":{"plainToken":"plain"},"event_ts":1}"#;
    let secret = Secret::new(*b"secret");
    let zoom = reply_to_body(&Handshake::Zoom, body, || Some(&secret)).unwrap().unwrap();
    let HandshakeReply::Json(json) = zoom else { panic!("{zoom:?}") };
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json, json!({ "plainToken": "plain", "encryptedToken": HEXLOWER.encode(&expected_hmac()) }));
    assert_eq!(reply_to_body(&Handshake::Zoom, body, || None), Err(Rejection::SecretInvalid));
}

/// `printf plain | openssl dgst -sha256 -hmac secret`
fn expected_hmac() -> Vec<u8> {
    HEXLOWER.decode(b"a237566e044b73e6a1e54bd59974547487fa5f8143025ce0d04d82e7ee4c5e34").unwrap()
}

#[test]
fn body_handshakes_are_distinguished_from_webhooks() {
    let respond = |handshake: &Handshake, body: &str| reply_to_body(handshake, body.as_bytes(), || None).unwrap();
    let slack = r#"{"token":"t","challenge":"3eZbrw1a","type":"url_verification"}"#;
    assert_eq!(respond(&Handshake::Slack, slack), Some(HandshakeReply::Text("3eZbrw1a".to_owned())));
    assert_eq!(
        respond(&Handshake::Discord, r#"{"version":1,"application_id":"1","type":0}"#),
        Some(HandshakeReply::Empty)
    );
    let interaction = r#"{"application_id":"1","id":"12","token":"aW","type":1,"user":{"id":"1"},"version":1}"#;
    assert_eq!(respond(&Handshake::Discord, interaction), Some(HandshakeReply::Json(r#"{"type":1}"#.to_owned())));
    for (handshake, webhook) in [
        (Handshake::Slack, r#"{"type":"event_callback","event":{"type":"url_verification","challenge":"x"}}"#),
        (Handshake::Slack, r#"{"type":"url_verification"}"#),
        (Handshake::Slack, "payload=x"),
        (Handshake::Discord, r#"{"version":1,"type":1,"event":{}}"#),
        (Handshake::Zoom, r#"{"event":"meeting.started","payload":{"plainToken":"x"}}"#),
        (Handshake::Dropbox, slack),
        (meta(), slack),
    ] {
        assert_eq!(respond(&handshake, webhook), None, "{handshake:?} {webhook}");
    }
}
