//! How a route verifies requests: signature schemes, presets, handshakes and secret headers.

use expect_test::expect;
use forebay_core::model::handshake::Handshake;
use forebay_core::model::verification::{
    Algorithm, KeyFormat, SignatureEncoding, SignatureFormat, SignatureHash, SignatureLocation, SignatureScheme,
    SignedPart, Verification,
};
use http::HeaderName;

use super::*;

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
fn secret_headers_cannot_be_renamed() {
    assert_route_rejected(
        "verify = 'plain'\nheader_aliases = { Cookie = 'x-kept' }",
        expect!["pack.toml line 6: `routes[0].header_aliases` cannot rename `Cookie`: it carries a secret"],
    );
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
