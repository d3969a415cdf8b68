//! Runs the credential and the sample token response of each API preset.

use std::collections::BTreeSet;

use forebay_core::model::url;
use forebay_platform::outbound::testing::{Sink, SinkResponse};
use serde_json::{Map, Value, json};

use crate::ApiPreset;
use crate::credentials::app_spec::AppKeys;
use crate::credentials::oauth::Grant;
use crate::credentials::*;

const KEY: &str = include_str!("../../../../../tests/data/certificates/localhost.key");
const REFERENCE: &str = include_str!("../../../../../docs/reference/api-presets.md");

fn expand(document: Value) -> Result<Map<String, Value>, String> {
    let mut document = serde_json::from_value(document).unwrap();
    ApiPreset::expand_credential(&mut document).map(|()| document).map_err(|error| error.to_string())
}

/// Returns the credential that the preset gives with the keys of its example.
fn example(preset: &ApiPreset) -> CredentialSpec {
    let mut document = preset.evidence["example"]["credential"].clone();
    document["preset"] = preset.name.into();
    match document["private_key"].as_str() {
        Some("KEY FILE") => {
            document["private_key"] = json!({"private_key": KEY, "client_email": "a@b.example"}).to_string().into();
        }
        Some(_) => document["private_key"] = KEY.into(),
        None => {}
    }
    serde_json::from_value(expand(document).unwrap().into()).unwrap_or_else(|error| panic!("{}: {error}", preset.name))
}

/// Asks a provider that answers with `response` for a token.
async fn exchange(client: &OAuth2Spec, response: &str) -> oauth::Tokens {
    let head = format!("HTTP/1.1 200 OK\r\ndate: Tue, 14 Nov 2023 22:13:20 GMT\r\ncontent-length: {}", response.len());
    let response = SinkResponse::Raw(format!("{head}\r\n\r\n{response}"));
    let sink = Sink::start(move |_| response.clone()).await;
    let local = |url: &String| format!("http://{}{}", sink.address, url::split_origin(url).1);
    let client = OAuth2Spec {
        token_url: local(&client.token_url),
        installation_token_url: client.installation_token_url.as_ref().map(local),
        ..client.clone()
    };
    let grant = match (&client.installation_token_url, client.needs_grant()) {
        (Some(_), _) => Grant::Installation("1"),
        (None, true) => Grant::RefreshToken("refresh-0"),
        (None, false) => Grant::Client,
    };
    let (http, env) = (Client::allowing(&["127.0.0.0/8"]), Env::system());
    let caller = Caller { client: &http, tenant: None, env: &env, deadline: env::deadline(REQUEST_TIMEOUT) };
    oauth::exchange(caller, &client, grant).await.unwrap()
}

#[tokio::test]
async fn every_preset_gives_a_credential_that_reads_its_sample() {
    for preset in ApiPreset::all() {
        let (name, token, credential) = (preset.name, &preset.evidence["token"], example(preset));
        spec::validate(&credential).unwrap_or_else(|error| panic!("{name}: {error}"));
        let Some(client) = credential.oauth2() else { continue };
        let variables: Variables = serde_json::from_value(token["variables"].clone()).unwrap_or_default();
        let client = variables::with_variables(client.clone(), &variables).unwrap();
        let tokens = exchange(&client, token["response"].as_str().unwrap()).await;
        let checked = token["check"].as_str().map_or(Value::Null, |text| serde_json::from_str(text).unwrap());
        assert_eq!(client.check.is_some(), !checked.is_null(), "{name}");
        let revealed = Revealed::from_tokens((&client).into(), &variables, &tokens, &checked).unwrap();
        assert_eq!(json!(revealed.label), token["label"], "{name}");
        assert_eq!(
            json!([
                tokens.access,
                tokens.lifetime.map(|lifetime| lifetime.as_secs()),
                revealed.account,
                revealed.api_url
            ]),
            json!(["access-1", token["lifetime_s"], token["account"], token["api_url"]]),
            "{name}"
        );
        if let Some(api_url) = &revealed.api_url {
            revealed::check_api_url((&client).into(), &variables, api_url)
                .unwrap_or_else(|error| panic!("{name}: {error}"));
        }
    }
}

#[test]
fn every_consent_preset_names_the_account() {
    let examples = ApiPreset::all().iter().map(|preset| (preset.name, example(preset)));
    let apps = Vec::from_iter(examples.filter_map(|(name, spec)| Some((name, AppKeys::of(&spec)?.names_accounts))));
    assert!(apps.len() >= 14 && apps.iter().all(|(_, names_accounts)| *names_accounts), "{apps:?}");
}

#[test]
fn grant_for_several_jira_sites_is_refused() {
    let spec = example(ApiPreset::find("jira").unwrap());
    let sites = json!([{"id": "c1"}, {"id": "c2"}]);
    let refusal = Revealed::from_responses(AppKeys::of(&spec).unwrap(), &Variables::new(), &[&sites]).err().unwrap();
    assert_eq!(refusal.to_string(), "the account is unknown, because `{/*/id}` has no value, or several");
}

#[test]
fn own_keys_take_precedence_over_the_preset() {
    let own = json!({"preset": "zoom", "token_url": "https://a.example/", "token_params": {"account_id": "1"}});
    let params = json!({"account_id": "1", "grant_type": "account_credentials"});
    let expected = json!({"type": "oauth2", "token_url": "https://a.example/", "token_params": params});
    assert_eq!(Value::from(expand(own).unwrap()), expected);
    assert!(!expand(json!({"preset": "salesforce", "authorize_url": null})).unwrap().contains_key("authorize_url"));
    assert!(expand(json!({"preset": "slack", "type": "bearer"})).unwrap_err().contains("omit either"));
}

#[test]
fn incomplete_credentials_are_refused() {
    let sandbox = "https://test.salesforce.com/a";
    for (document, expected) in [
        (json!({"preset": "zoom"}), "needs `token_params.account_id`"),
        (json!({"preset": "zoom", "token_params": {"account_id": ""}}), "needs `token_params.account_id`"),
        (json!({"preset": "google", "scopes": []}), "needs `scopes`"),
        (json!({"preset": "salesforce", "token_url": sandbox}), "set `authorize_url`, `revoke_url`,"),
        (json!({"preset": "salesforce", "authorize_url": sandbox}), "set `token_url`, `revoke_url`,"),
        (json!({"preset": "jira", "token_url": sandbox, "authorize_url": sandbox}), "set `check`,"),
        (json!({"preset": "github-app", "token_url": sandbox}), "set `installation_token_url`, `installations_url`,"),
    ] {
        let error = expand(document).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    expand(json!({"preset": "salesforce", "token_url": sandbox, "authorize_url": sandbox, "revoke_url": null}))
        .unwrap();
    expand(json!({"preset": "salesforce", "token_url": "https://login.salesforce.com/other"})).unwrap();
}

/// A configuration file names its preset anew at every start, so a preset must keep its host. If an API moves, add a
/// preset with another name.
#[test]
fn presets_keep_their_hosts() {
    let host = |preset: &ApiPreset| {
        let url = url::parse(preset.destination.get("url")?.as_str()?).unwrap();
        Some(format!("{}={}", preset.name, url::origin(&url).strip_prefix("https://").unwrap()))
    };
    let released = "github=api.github.com github-app=api.github.com gitlab=gitlab.com google=www.googleapis.com \
        google-service-account=www.googleapis.com hubspot=api.hubapi.com jira=api.atlassian.com linear=api.linear.app \
        linkedin=api.linkedin.com meta=graph.facebook.com microsoft-graph=graph.microsoft.com notion=api.notion.com \
        openai=api.openai.com salesforce=salesforce.invalid shopify=shopify.invalid slack=slack.com \
        stripe=api.stripe.com twilio=api.twilio.com zendesk=zendesk.invalid zoom=api.zoom.us zoom-app=api.zoom.us";
    assert_eq!(Vec::from_iter(ApiPreset::all().iter().filter_map(host)), Vec::from_iter(released.split(' ')));
}

#[test]
fn every_file_is_listed_has_sources_and_is_in_the_reference() {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/presets")).unwrap();
    let names = files.map(|file| file.unwrap().path().file_stem().unwrap().to_str().unwrap().to_owned());
    assert_eq!(Vec::from_iter(BTreeSet::from_iter(names)), ApiPreset::names());
    assert_eq!(REFERENCE.matches("| [`").count(), ApiPreset::all().len());
    for ApiPreset { name, destination, credential, evidence, .. } in ApiPreset::all() {
        assert!(evidence["sources"][0].is_string() && evidence["unverified"].is_array(), "{name}");
        let code = |text: &str| format!("`{text}`");
        let url = destination.get("url").and_then(Value::as_str).map_or("yours".to_owned(), code);
        let keys = evidence["example"]["credential"].as_object().unwrap().iter().flat_map(|(key, value)| match value {
            Value::Object(table) => table.keys().map(|entry| code(&format!("{key}.{entry}"))).collect(),
            _ => vec![code(key)],
        });
        let (kind, keys) = (credential["type"].as_str().unwrap(), Vec::from_iter(keys).join(", "));
        let file = format!("../../host/tenants/presets/{name}.toml");
        let row = format!("| [`{name}`]({file}) | {url} | `{kind}` | {keys} |");
        assert!(REFERENCE.contains(&row), "docs/reference/api-presets.md lacks a row that starts with: {row}");
    }
}
