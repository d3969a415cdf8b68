//! Single requests and responses in the dialects of providers. What happens over time is tested in `crate::tests`.

use data_encoding::BASE64;
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_platform::outbound::testing::{Sink, SinkRequest, SinkResponse};
use http::{HeaderMap, StatusCode};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::json;

use super::*;

/// Tue, 14 Nov 2023 22:13:20 GMT.
const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);
const BASIC: &str = "Basic YzpzJTJC";

/// Returns a client with the ID `c` and the secret `s+`, and with `options` added.
fn spec(options: Value) -> OAuth2Spec {
    let mut spec = json!({"token_url": "http://a.example/token", "client_id": "c", "client_secret": "s+"});
    spec.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    serde_json::from_value(spec).unwrap()
}

fn private_key() -> String {
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new()).unwrap();
    format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", BASE64.encode(key.as_ref()))
}

fn pending() -> PendingAuthorization {
    // The verifier is the example of RFC 7636.
    let verifier = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk".to_owned();
    serde_json::from_value(json!({"state": "st", "verifier": verifier, "redirect_uri": "cb"})).unwrap()
}

fn reply(status: u16, body: &str) -> SinkResponse {
    SinkResponse::Raw(format!("HTTP/1.1 {status} Test\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
}

fn response(status: u16, body: &str) -> Response {
    Response { status: StatusCode::from_u16(status).unwrap(), headers: HeaderMap::new(), body: body.to_owned().into() }
}

/// A server that takes the place of `a.example`.
struct Endpoint {
    sink: Sink,
    client: Client,
    env: Env,
}

impl Endpoint {
    async fn start(handler: impl Fn(&SinkRequest) -> SinkResponse + Send + Sync + 'static) -> Self {
        Self { sink: Sink::start(handler).await, client: Client::allowing(&["127.0.0.0/8"]), env: Env::system() }
    }

    async fn issuing_tokens() -> Self {
        Self::start(|_| reply(200, r#"{"access_token":"a"}"#)).await
    }

    fn spec(&self, options: &Value) -> OAuth2Spec {
        let text = json!(spec(options.clone())).to_string().replace("a.example", &self.sink.address.to_string());
        let spec = serde_json::from_str(&text).unwrap();
        assert_eq!(validate(&spec), Ok(()), "{options}");
        spec
    }

    fn caller(&self) -> Caller<'_> {
        Caller { client: &self.client, tenant: None, env: &self.env, deadline: env::deadline(Duration::from_secs(60)) }
    }

    async fn exchange(&self, options: &Value, grant: Grant<'_>) -> Result<Tokens, TokenError> {
        exchange(self.caller(), &self.spec(options), grant).await
    }

    /// Returns the method, target, `Authorization` header and body of the next request, separated by spaces.
    async fn next(&mut self) -> String {
        let request = self.sink.next().await;
        let (line, body) = (request.request_line.replace(" HTTP/1.1", ""), String::from_utf8_lossy(&request.body));
        assert_eq!(request.header("accept"), Some("application/json"));
        format!("{line} {} {body}", request.header("authorization").unwrap_or("-")).trim().replace(BASIC, "BASIC")
    }
}

/// Options that are already stored are checked against the bounds again when they are expanded.
#[tokio::test]
async fn stored_options_are_bounded_when_they_are_used() {
    let endpoint = Endpoint::issuing_tokens().await;
    let many = |placeholder: &str| json!({"a": placeholder.repeat(100)});
    let scopes = ["s".repeat(1_000)];
    let long = "t".repeat(1_000);
    for (options, grant, key) in [
        (json!({"scopes": vec!["s"; 100], "scope_separator": long}), Grant::Client, "`scopes`"),
        (json!({"scopes": scopes, "token_params": many("{scope}")}), Grant::Client, "`token_params`"),
        (json!({"scopes": scopes, "token_headers": many("{scope}")}), Grant::Client, "`token_headers`"),
        (json!({"refresh_params": many("{refresh_token}")}), Grant::RefreshToken(&long), "`refresh_params`"),
        (
            json!({"scopes": scopes, "private_key": private_key(), "jwt_claims": many("{scope}")}),
            Grant::Client,
            "`jwt_claims`",
        ),
    ] {
        let spec = spec(options);
        assert!(validate(&spec).unwrap_err().to_string().contains(key), "{key}");
        let error = exchange(endpoint.caller(), &spec, grant).await.err().unwrap().to_string();
        assert!(error.contains(key), "{error}");
    }
    let spec =
        spec(json!({"authorize_url": "http://a.example/", "scopes": scopes, "authorize_params": many("{scope}")}));
    assert!(authorize_url(&spec, &pending()).is_err());
}

#[tokio::test]
async fn response_with_many_values_is_not_decoded() {
    let body = json!({"access_token": "a", "token": "a", "repositories": vec![json!({"id": 1}); 5_000]}).to_string();
    let endpoint = Endpoint::start(move |_| reply(200, &body)).await;
    assert_eq!(endpoint.exchange(&json!({}), Grant::Client).await.unwrap().response, json!({"access_token": "a"}));
    let url = "http://a.example/{installation_id}";
    let app = json!({"private_key": private_key(), "installation_token_url": url, "installation_id": "7"});
    assert_eq!(endpoint.exchange(&app, Grant::Installation("7")).await.unwrap().access, "a");
}

/// An option replaces the default of the same name, so no parameter is sent twice.
#[tokio::test]
async fn options_replace_the_parameters_of_a_token_request() {
    let mut endpoint = Endpoint::issuing_tokens().await;
    for (options, expected) in [
        (json!({"scopes": ["x", "y"]}), "POST /token BASIC grant_type=client_credentials&scope=x+y"),
        (
            json!({"token_params": {"grant_type": "account_credentials", "account_id": "7"}}),
            "POST /token BASIC account_id=7&grant_type=account_credentials",
        ),
        (
            json!({"token_url": "http://a.example/token?grant_type=account_credentials"}),
            "POST /token?grant_type=account_credentials BASIC",
        ),
        (
            json!({"scopes": ["x"], "token_params": {"scope": "y", "grant_type": "", "claims": "{\"a\":{}}"}}),
            "POST /token BASIC claims=%7B%22a%22%3A%7B%7D%7D&scope=y",
        ),
        (
            json!({"token_params": {"grant_type": "password"}, "secret_params": {"password": "{scope}"}}),
            "POST /token BASIC password=%7Bscope%7D&grant_type=password",
        ),
        (json!({"client_auth": "basic_unencoded"}), "POST /token Basic YzpzKw== grant_type=client_credentials"),
        (
            json!({"client_auth": "body", "request_format": "query", "scopes": ["x", "y"]}),
            "GET /token?grant_type=client_credentials&scope=x%20y&client_id=c&client_secret=s%2B -",
        ),
        (
            json!({"client_auth": "none", "request_format": "json", "token_params": {"grant_type": "", "key": "{client_secret}"}}),
            r#"POST /token - {"key":"s+"}"#,
        ),
        (
            json!({"token_headers": {"Authorization": "Client {key}"}, "secret_params": {"key": "k"}, "token_params": {"key": ""}}),
            "POST /token Client k grant_type=client_credentials",
        ),
    ] {
        endpoint.exchange(&options, Grant::Client).await.unwrap();
        assert_eq!(endpoint.next().await, expected);
    }
}

#[tokio::test]
async fn refreshes_have_their_own_endpoint_and_parameters() {
    let mut endpoint = Endpoint::issuing_tokens().await;
    let first_only =
        json!({"token_url": "http://a.example/token?grant_type=x&p=1", "token_params": {"grant_type": "y", "z": "1"}});
    let self_renewing = json!({"refresh_params": {"grant_type": "swap", "refresh_token": "", "old": "{access_token}"}});
    for (options, expected, refresh) in [
        (first_only, "POST /token?p=1 BASIC grant_type=refresh_token&refresh_token=r", None),
        (
            json!({"refresh_url": "http://a.example/again", "scopes": ["x"], "refresh_params": {"scope": "{scope}"}}),
            "POST /again BASIC grant_type=refresh_token&refresh_token=r&scope=x",
            None,
        ),
        (self_renewing, "POST /token BASIC grant_type=swap&old=r", Some("a")),
    ] {
        let tokens = endpoint.exchange(&options, Grant::RefreshToken("r")).await.unwrap();
        assert_eq!((endpoint.next().await.as_str(), tokens.refresh.as_deref()), (expected, refresh));
    }
}

#[tokio::test]
async fn pkce_and_the_parameters_of_consent_are_options() {
    let (mut endpoint, pending, query) = (Endpoint::issuing_tokens().await, pending(), BTreeMap::new());
    let challenge = "code_challenge=E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM&code_challenge_method=S256";
    for (options, consent, body) in [
        (
            json!({"authorize_url": "http://b.example/?state=mine&scope=z", "scopes": ["x"]}),
            format!("scope=z&response_type=code&client_id=c&redirect_uri=cb&state=st&{challenge}"),
            format!("grant_type=authorization_code&code=k&redirect_uri=cb&code_verifier={}", pending.verifier),
        ),
        (
            json!({"authorize_url": "http://b.example/", "pkce": false, "scopes": ["x", "y"]}),
            "response_type=code&client_id=c&scope=x%20y&redirect_uri=cb&state=st".to_owned(),
            "grant_type=authorization_code&code=k&redirect_uri=cb".to_owned(),
        ),
        (
            json!({
                "authorize_url": "http://b.example/", "pkce": false, "scopes": ["x", "y"], "scope_separator": ",",
                "authorize_params": {"client_id": "", "client_key": "{client_id}", "scope": "", "user_scope": "{scope}"},
                "token_params": {"auth_code": "{code}", "code": "", "redirect_uri": ""},
            }),
            "response_type=code&redirect_uri=cb&client_key=c&user_scope=x%2Cy&state=st".to_owned(),
            "grant_type=authorization_code&auth_code=k".to_owned(),
        ),
    ] {
        assert_eq!(authorize_url(&spec(options.clone()), &pending).unwrap(), format!("http://b.example/?{consent}"));
        endpoint.exchange(&options, Grant::Code { code: "k", pending: &pending, query: &query }).await.unwrap();
        assert_eq!(endpoint.next().await, format!("POST /token BASIC {body}"));
    }
}

#[test]
fn tokens_are_found_in_any_encoding_and_place() {
    let read = |options: Value, body: &str, grant| {
        let tokens = response::tokens(&spec(options), &response(200, body), grant, NOW).ok()?;
        Some(format!("{} {} {}", tokens.access, tokens.refresh?, tokens.lifetime?.as_secs()))
    };
    let nested = || json!({"access_token_pointer": "/user/access_token"});
    let plain = r#"{"access_token":"a","refresh_token":"r","expires_in":9}"#;
    for (options, body) in [
        (json!({}), format!("\u{feff}{plain}\n").as_str()),
        (json!({}), "access_token=a&refresh_token=%72&expires_in=9\r\n"),
        (json!({}), r#"{"accessToken":"a","refreshToken":"r","expiresIn":"9"}"#),
        (nested(), &format!(r#"{{"access_token":"bot","refresh_token":"bot","expires_in":1,"user":{plain}}}"#)),
        (
            json!({"access_token_pointer": "/0/t", "refresh_token_pointer": "/1", "expiry_pointer": "/2"}),
            r#"[{"t":"a"},"r",9]"#,
        ),
    ] {
        assert_eq!(read(options, body, Grant::Client).as_deref(), Some("a r 9"), "{body}");
    }
    assert_eq!(read(nested(), plain, Grant::Client), None, "it is another party's token");
    assert_eq!(read(nested(), plain, Grant::RefreshToken("r")).as_deref(), Some("a r 9"));
}

#[test]
fn unrelated_members_do_not_hide_tokens() {
    let deep = format!(r#""x":{}{}"#, "[".repeat(200), "]".repeat(200));
    let many = vec![r#""x":1"#; 5_000].join(",");
    for member in [r#""x":"\ud83d""#, r#""\ud83d":1"#, r#""x":1e999"#, deep.as_str(), many.as_str()] {
        // The `=` must not make the body pass for a form.
        let plain = format!(r#"{{{member},"access_token":"a=","refresh_token":"r","expires_in":9}}"#);
        let nested = format!(r#"{{"team":{{"id":7}},"user":{plain}}}"#);
        let options = json!({"access_token_pointer": "/user/access_token", "account": "{/team/id}"});
        for (options, body, team) in [(json!({}), plain, Value::Null), (options, nested, json!(7))] {
            let tokens = response::tokens(&spec(options), &response(200, &body), Grant::Client, NOW).unwrap();
            assert_eq!((tokens.access.as_str(), tokens.refresh.as_deref()), ("a=", Some("r")));
            assert_eq!(tokens.lifetime, Some(Duration::from_secs(9)));
            assert_eq!(tokens.response["team"]["id"], team);
        }
    }
}

#[test]
fn unusable_refresh_token_counts_as_absent() {
    for (member, expected) in [
        (r#"" ""#, None),
        (r#""\ud800""#, None),
        (r#""r\u0000""#, None),
        (r#""r\n1""#, None),
        ("0", None),
        ("1.5", None),
        ("12345678901234567890123", Some("12345678901234567890123")),
        (r#"" r\n""#, Some("r")),
        (r#""é 1""#, Some("é 1")),
        ("12345", Some("12345")),
    ] {
        let body = format!(r#"{{"access_token":"a","refresh_token":{member}}}"#);
        let tokens = response::tokens(&spec(json!({})), &response(200, &body), Grant::RefreshToken("r0"), NOW).unwrap();
        assert_eq!(tokens.refresh.as_deref(), expected, "{member}");
    }
}

/// A lifetime of zero or less means that the token has expired.
#[test]
fn expiry_is_read_in_any_form() {
    let jwt = format!("e30.{}.c2ln", BASE64URL_NOPAD.encode(br#"{"exp":1700000060}"#));
    for (options, mut body, seconds) in [
        (json!({}), json!({"expires_in": 0}), Some(0)),
        (json!({"token_lifetime_s": 9}), json!({"expires_in": "0"}), Some(0)),
        (json!({}), json!({"expires_in": -5}), Some(0)),
        (json!({}), json!({"expires_in": 0.4}), Some(0)),
        (json!({}), json!({"expires_at": 1_699_999_990}), Some(0)),
        (json!({}), json!({"expires_in": " 60.5", "expires_at": 1}), Some(60)),
        (json!({}), json!({"expires_in": 1_700_000_060}), Some(60)),
        (json!({}), json!({"expires_at": "1700000060000"}), Some(60)),
        (json!({}), json!({"expires_at": "2023-11-14T23:14:20+01:00"}), Some(60)),
        (json!({}), json!({"expires_at": "2023-11-14 22:14:20 UTC"}), Some(60)),
        (json!({}), json!({"expires_at": "2023-11-14 23:14:20 +0100"}), Some(60)),
        (json!({}), json!({"expires_at": "2023-11-14 22:14:20"}), Some(60)),
        (json!({}), json!({"expires_at": "2023-11-14T22:14:20.123456"}), Some(60)),
        (json!({}), json!({"expires_at": "/Date(1700000060000+0100)/"}), Some(60)),
        (json!({}), json!({"expires_at": 1_700_000_060_500_000_u64}), Some(60)),
        (json!({}), json!({"expires_at": 1_700_000_060_500_000_000_u64}), Some(60)),
        (json!({}), json!({"expires": "Tue, 14 Nov 2023 22:14:20 GMT"}), Some(60)),
        (json!({"expiry_unit": "milliseconds"}), json!({"expires_in": 2_592_000_000_u32}), Some(2_592_000)),
        (json!({"expiry_unit": "minutes"}), json!({"expires_in": 1}), Some(60)),
        (json!({}), json!({"expires_in": 1_576_800_000}), Some(1_576_800_000)),
        (json!({}), json!({"expires_in": 1e300}), Some(3_153_600_000)),
        (json!({}), json!({"access_token": jwt}), Some(60)),
        (json!({"token_lifetime_s": 60}), json!({"expires_in": null}), Some(60)),
        (json!({}), json!({"expires_in": "NaN", "expires": "never"}), None),
        (json!({"expiry_pointer": ""}), json!({"expires_in": 0}), None),
    ] {
        body.as_object_mut().unwrap().entry("access_token").or_insert("a".into());
        let tokens = response::tokens(&spec(options), &response(200, &body.to_string()), Grant::Client, NOW).unwrap();
        assert_eq!(tokens.lifetime, seconds.map(Duration::from_secs), "{body}");
    }

    let mut dated = response(200, r#"{"access_token":"a","expires_at":1700000060}"#);
    dated.headers.insert("date", "Tue, 14 Nov 2023 22:13:20 GMT".parse().unwrap());
    let tokens = response::tokens(&spec(json!({})), &dated, Grant::Client, NOW + Duration::from_secs(7_200)).unwrap();
    assert_eq!(tokens.lifetime, Some(Duration::from_secs(60)), "the provider's clock counts");

    let grant = Grant::Code { code: "k", pending: &pending(), query: &BTreeMap::new() };
    let tokens = response::tokens(&spec(json!({})), &response(200, "access_token=a&expires_in=0"), grant, NOW).unwrap();
    assert_eq!(tokens.lifetime, None, "it is all that the user's consent has produced");
}

#[test]
fn token_may_contain_spaces_and_its_scheme() {
    for (options, sent, expected) in [
        (json!({}), "Bearer abc", "abc"),
        (json!({"prefix": ""}), "Bearer abc", "Bearer abc"),
        (json!({}), "a b\n", "a b"),
    ] {
        let response = response(200, &json!({"access_token": sent}).to_string());
        assert_eq!(response::tokens(&spec(options), &response, Grant::Client, NOW).unwrap().access, expected);
    }
}

#[test]
fn revoked_grants_are_told_from_other_failures() {
    let revoked = [
        (400, r#"{"error":"invalid_grant","error_description":"issued to another client ID"}"#),
        (200, "error=bad_refresh_token&error_description=The+token+is+incorrect"),
        (200, r#"{"ok":false,"error":"token_revoked"}"#),
        (200, r#"{"error":"invalid_code"}"#),
        (400, r#"{"status":"BAD_REFRESH_TOKEN","message":"missing or unknown refresh token"}"#),
        (403, r#"{"error":"unauthorized_client","error_description":"refresh_token is invalid"}"#),
        (400, r#"{"error":"Bad Request","status":400,"message":"Invalid refresh token"}"#),
        (400, r#"{"message":"Bad Request","errors":[{"resource":"RefreshToken","code":"invalid"}]}"#),
        (401, r#"{"reason":"Invalid Token!","error":"invalid_request"}"#),
        (400, r#"{"error":{"message":"Error validating access token: x","type":"OAuthException","code":190}}"#),
        (400, r#"{"error":"interaction_required"}"#),
        (401, r#"{"error":"invalid_request","error_description":"This request requires an active refresh_token"}"#),
    ];
    let unexplained = [
        (400, r#"{"message":"Bad Request","error":400}"#),
        (400, r#"{"error":"invalid_request","error_description":"refresh_token is missing"}"#),
    ];
    let unrelated = [
        (503, r#"{"error":"invalid_grant"}"#),
        (429, r#"{"error":"invalid_grant"}"#),
        (500, r#"{"error":"failed","access_token":"a"}"#),
        (404, r#"{"message":"Not Found"}"#),
        (400, r#"<html lang="en">invalid_grant</html>"#),
        (200, ""),
        (401, r#"{"error":"invalid_client","error_description":"the secret has been revoked"}"#),
        (401, r#"{"error":"invalid_request","error_description":"This request requires an active subscription"}"#),
        (400, r#"{"status":"BAD_CLIENT_SECRET"}"#),
        (400, r#"{"message":"Bad Request","errors":[{"field":"client_secret","code":"invalid"}]}"#),
        (400, r#"{"error":"Access Denied","error_description":"You have made too many requests"}"#),
        (200, r#"{"ok":false,"error":"service_unavailable"}"#),
    ];
    for (cause, cases) in
        [(Cause::Revoked, &revoked[..]), (Cause::Unexplained, &unexplained), (Cause::Unrelated, &unrelated)]
    {
        for (status, body) in cases {
            let result = response::tokens(&spec(json!({})), &response(*status, body), Grant::RefreshToken("r"), NOW);
            assert_eq!(result.err().unwrap().cause, cause, "{body}");
        }
    }
}

#[tokio::test]
async fn revocation_sends_the_grant_and_accepts_one_that_has_ended() {
    let mut endpoint = Endpoint::start(|request| match request.request_line.split(' ').nth(1).unwrap() {
        "/gone" => reply(400, r#"{"error":"invalid_token"}"#),
        "/down" => reply(503, ""),
        _ => reply(200, ""),
    })
    .await;
    assert!(revoke(endpoint.caller(), &endpoint.spec(&json!({})), None, Some("r")).await.is_ok());
    for (path, is_ok) in [("/revoke", true), ("/gone", true), ("/down", false)] {
        let spec = endpoint.spec(&json!({"revoke_url": format!("http://a.example{path}")}));
        assert_eq!(revoke(endpoint.caller(), &spec, None, Some("r")).await.is_ok(), is_ok);
        assert_eq!(endpoint.next().await, format!("POST {path} BASIC token=r&token_type_hint=refresh_token"));
    }
}

fn installed_app() -> Value {
    json!({
        "private_key": private_key(),
        "authorize_url": "http://a.example/install",
        "installation_token_url": "http://a.example/installations/{installation_id}/tokens",
        "installations_url": "http://a.example/user/installations",
    })
}

/// An app installation that an OAuth2 callback names is used only if the provider lists it for the user who gave
/// consent.
#[tokio::test]
async fn installation_is_used_only_if_the_user_has_access_to_it() {
    let mut endpoint = Endpoint::start(|request| match request.request_line.split(' ').nth(1).unwrap() {
        "/token" => reply(200, "access_token=user&refresh_token=users"),
        "/user" => reply(200, r#"{"id":7}"#),
        path @ ("/user/installations?per_page=100&page=1" | "/user/installations?per_page=100&page=2") => {
            let installation = json!({"id": path.rsplit('=').next(), "target_type": "User", "account": {"id": 7}});
            reply(200, &json!({"total_count": 2, "installations": [installation]}).to_string())
        }
        "/installations/4/tokens" => reply(404, r#"{"message":"Not Found"}"#),
        "/installations/5/tokens" => reply(403, r#"{"message":"This installation has been suspended"}"#),
        "/installations/6/tokens" => reply(403, r#"{"message":"API rate limit exceeded"}"#),
        _ => reply(201, r#"{"token":"installed","expires_at":"2999-01-01T00:00:00Z"}"#),
    })
    .await;
    let (app, pending) = (installed_app(), pending());
    for (callback, account, requests) in [
        ("installation_id=2", Some("2"), 5),
        ("installation_id=1", Some("1"), 4),
        ("installation_id=3", None, 3),
        ("installation_id=1/../3", None, 3),
        ("setup_action=request", None, 1),
        ("", None, 3),
    ] {
        let query = form_urlencoded::parse(callback.as_bytes()).into_owned().collect();
        let tokens = endpoint.exchange(&app, Grant::Code { code: "k", pending: &pending, query: &query }).await.ok();
        assert_eq!(tokens.as_ref().and_then(|tokens| tokens.account.as_deref()), account, "{callback}");
        assert!(tokens.is_none_or(|tokens| tokens.access == "installed" && tokens.refresh.is_none()));
        assert_eq!(std::iter::from_fn(|| endpoint.sink.received.try_recv().ok()).count(), requests, "{callback}");
    }
    for (id, cause) in [("4", Cause::Revoked), ("5", Cause::Revoked), ("6", Cause::Unrelated)] {
        assert_eq!(endpoint.exchange(&app, Grant::Installation(id)).await.err().unwrap().cause, cause);
    }
}

#[tokio::test]
async fn installation_is_refused_to_a_user_who_controls_only_a_part_of_it() {
    let member = |state: &str, role: &str, id: u32| json!({"state": state, "role": role, "organization": {"id": id}});
    // The target, the membership if the app may read it, whether the user administers each repository that they can
    // see, and the number of all repositories.
    for (target, membership, admin, total, is_connected) in [
        ("User", Value::Null, &[true][..], 1, false),
        ("Organization", member("active", "admin", 9), &[], 2, true),
        ("Organization", member("active", "member", 9), &[true], 1, false),
        ("Organization", member("pending", "admin", 9), &[], 2, false),
        ("Organization", member("active", "admin", 8), &[], 2, false),
        ("Organization", Value::Null, &[true, true], 2, true),
        ("Organization", Value::Null, &[true], 2, false),
        ("Organization", Value::Null, &[true, false], 2, false),
        ("Organization", Value::Null, &[], 0, false),
    ] {
        let case = format!("{target} {membership} {admin:?} of {total}");
        let endpoint = Endpoint::start(move |request| {
            let body = match request.request_line.split([' ', '?']).nth(1).unwrap() {
                "/token" => json!({"access_token": "user"}),
                "/user" => json!({"id": 7}),
                "/user/installations" => {
                    let installation = json!({"id": 1, "target_type": target, "account": {"id": 9, "login": "acme"}});
                    json!({"total_count": 1, "installations": [installation]})
                }
                "/user/memberships/orgs/acme" => membership.clone(),
                "/user/installations/1/repositories" => {
                    let items =
                        admin.iter().enumerate().map(|(id, admin)| json!({"id": id, "permissions": {"admin": admin}}));
                    json!({"total_count": admin.len(), "repositories": Vec::from_iter(items)})
                }
                "/installation/repositories" => json!({"total_count": total, "repositories": []}),
                _ => json!({"token": "installed"}),
            };
            reply(if body.is_null() { 403 } else { 200 }, &body.to_string())
        })
        .await;
        let query = BTreeMap::new();
        let result =
            endpoint.exchange(&installed_app(), Grant::Code { code: "k", pending: &pending(), query: &query }).await;
        match result {
            Ok(tokens) => assert!(is_connected && tokens.response["account"]["login"] == "acme", "{case}"),
            Err(error) => assert!(!is_connected && error.to_string().contains("only a part"), "{case}: {error}"),
        }
    }
}

/// No option can put a secret into the URL of a consent page. Invalid options are refused when the credential is set.
#[test]
fn mistakes_are_reported_when_a_credential_is_set() {
    let app = |key: &str, value: Value| {
        let mut app = installed_app();
        app[key] = value;
        app
    };
    for (options, expected) in [
        (json!({"authorize_params": {"x": "{client_secret}"}}), "`authorize_params.x` may use only"),
        (json!({"authorize_params": {"x": "{key}"}, "secret_params": {"key": "k"}}), "`authorize_params.x` may use"),
        (json!({"authorize_params": {"state": ""}}), "cannot set `state`"),
        (json!({"refresh_params": {"x": "{code}"}}), "`refresh_params.x` may use only"),
        (json!({"token_headers": {"host": "b.example"}}), "`token_headers`"),
        (json!({"token_url": ""}), "`token_url` is required"),
        (json!({"revoke_url": "b.example"}), "`revoke_url` must begin"),
        (json!({"access_token_pointer": "data.token"}), "JSON pointer"),
        (json!({"query_param": "token", "header": "x-token"}), "cannot be combined"),
        (json!({"client_auth": "private_key_jwt"}), "set `private_key`"),
        (json!({"private_key": "hunter2"}), "PEM format"),
        (json!({"private_key": r#"{"key":"hunter2"}"#}), "JSON key file"),
        (json!({"private_key": private_key().replace("PRIVATE", "ENCRYPTED PRIVATE")}), "openssl pkey"),
        (json!({"private_key": private_key(), "jwt_header": {"alg": "none"}}), "must be one of ES256"),
        (app("installations_url", Value::Null), "set `installations_url`"),
        (app("installation_id", "1".into()), "set either"),
        (app("installation_token_url", "http://{installation_id}.example/".into()), "the path of"),
    ] {
        let message = validate(&spec(options)).unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains("hunter2"), "{message}");
    }
}
