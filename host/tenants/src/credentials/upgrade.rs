//! Upgrades an app that was stored before connections had one account for life.
//!
//! Such an app has a copy of its preset, but not the preset's name, so it is recognized by its endpoints. A preset
//! that used to name no account has the table `[upgrade]`.

use serde_json::{Map, Value};

use crate::presets::{ApiPreset, origin};

/// The keys with which a preset names the account.
const ACCOUNT_KEYS: [&str; 5] = ["account", "account_scopes", "check", "check_body", "label"];

/// Upgrades the plaintext of a shared credential, if that is an app. Returns `true` if it has changed.
pub(crate) fn upgrade_app(document: &mut Value) -> bool {
    let before = document.clone();
    let Some(spec) = document.get_mut("spec").and_then(Value::as_object_mut) else { return false };
    if !has(spec, "authorize_url") && !has(spec, "fields") {
        return false;
    }
    if let Some(preset) = ApiPreset::all().iter().find(|preset| is_copy(spec, preset)) {
        add_keys(spec, preset);
    }
    if !has(spec, "account") && !has(spec, "installation_token_url") {
        document["presumes_renewal"] = true.into();
    }
    *document != before
}

fn has(spec: &Map<String, Value>, key: &str) -> bool {
    spec.get(key).is_some_and(|value| !value.is_null())
}

/// Returns `true` if the client `spec` gets its grants where `preset` does.
fn is_copy(spec: &Map<String, Value>, preset: &ApiPreset) -> bool {
    let defaults = &preset.credential;
    let origins = [origin(defaults, "token_url"), preset.evidence["upgrade"]["sandbox"].as_str()];
    (has(defaults, "authorize_url") || has(defaults, "installations_url"))
        && origin(spec, "token_url").is_some_and(|own| origins.contains(&Some(own)))
        && has(spec, "installations_url") == has(defaults, "installations_url")
}

fn add_keys(spec: &mut Map<String, Value>, preset: &ApiPreset) {
    let own = |key: &str| spec.get(key).filter(|value| !value.is_null());
    let defaults = &preset.credential;
    let has_scope = |scope: &Value| own("scopes").and_then(Value::as_array).is_some_and(|own| own.contains(scope));
    let may_name =
        preset.evidence.get("upgrade").is_some_and(|upgrade| upgrade.get("only_with_scope").is_none_or(has_scope));
    // A check that is only a path must be below the same URL as in the preset.
    let is_path = defaults.get("check").and_then(Value::as_str).is_some_and(|check| check.starts_with('/'));
    let fits = !is_path || own("api_url") == defaults.get("api_url");
    let mut keys = vec!["revoke_ends_account"];
    if own("account").is_none() && may_name && fits {
        keys.extend(ACCOUNT_KEYS);
    } else if own("account") == defaults.get("account") {
        keys.push("label");
    }
    spec.extend(keys.into_iter().filter_map(|key| Some((key.to_owned(), defaults.get(key)?.clone()))));
}

#[cfg(test)]
mod tests {
    use forebay_api::CredentialSpec;
    use serde_json::json;

    use super::*;
    use crate::credentials::spec;

    /// Returns the upgraded document of an app that has a preset's keys of that time, and `own` keys.
    fn upgraded(preset: &str, own: &Value) -> Value {
        let mut keys = ApiPreset::find(preset).unwrap().credential.clone();
        keys.retain(|key, _| !ACCOUNT_KEYS.contains(&key.as_str()) && key != "revoke_ends_account");
        keys.insert("client_id".to_owned(), "id".into());
        keys.extend(own.as_object().unwrap().clone());
        let stored: CredentialSpec = serde_json::from_value(keys.into()).unwrap();
        let mut document = json!({"spec": stored});
        assert!(upgrade_app(&mut document), "{preset}");
        assert!(!upgrade_app(&mut document), "{preset}");
        spec::validate(&serde_json::from_value(document["spec"].clone()).unwrap()).unwrap();
        document
    }

    #[test]
    fn copy_of_a_preset_gets_its_account() {
        let sandbox = json!({"token_url": "https://test.salesforce.com/services/oauth2/token"});
        let special = [("linkedin", json!({"scopes": ["openid"]})), ("salesforce", sandbox)];
        let plain = ["gitlab", "google", "jira", "linear", "microsoft-graph", "salesforce", "zoom-app"];
        for (name, own) in plain.map(|name| (name, json!({}))).into_iter().chain(special) {
            let document = upgraded(name, &own);
            for key in ACCOUNT_KEYS.into_iter().chain(["revoke_ends_account"]) {
                assert_eq!(document["spec"].get(key), ApiPreset::find(name).unwrap().credential.get(key), "{name}");
            }
            assert!(document["presumes_renewal"].is_null(), "{name}");
        }
    }

    #[test]
    fn other_apps_keep_their_account_or_their_renewals() {
        let own = upgraded("google", &json!({"account": "{/id_token/email}"}));
        assert_eq!(
            json!([own["spec"]["account"], own["spec"]["revoke_ends_account"]]),
            json!(["{/id_token/email}", true])
        );
        for (name, own) in [
            ("gitlab", json!({"token_url": "https://git.example/oauth/token"})),
            ("gitlab", json!({"api_url": "https://gitlab.com/api/v4"})),
            ("linkedin", json!({"scopes": ["w_member_social"]})),
        ] {
            let document = upgraded(name, &own);
            assert_eq!(
                json!([document["spec"]["account"], document["presumes_renewal"]]),
                json!([null, true]),
                "{own}"
            );
        }
        assert!(!upgrade_app(
            &mut json!({"spec": {"type": "oauth2", "token_url": "https://oauth2.googleapis.com/token"}})
        ));
    }
}
