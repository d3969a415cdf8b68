//! The variables of an OAuth2 client, such as `{shop}` in its `token_url`.
//!
//! Their values differ per customer. They come with a link, or with existing tokens that an operator imports. Those
//! whose names start with [`CALLBACK_PREFIX`] come from the query of the provider's redirect instead. The values are
//! stored with the tokens, and filled in whenever the credential is loaded.

use std::collections::{BTreeMap, BTreeSet};

use forebay_api::OAuth2Spec;
use serde_json::Value;

use super::template::{self, CALLBACK_PREFIX, Variables};
use crate::TenantError;

/// A variable has no value, or none that can be put into a URL.
#[derive(Debug)]
pub(super) struct MissingVariable {
    pub(super) name: String,
}

/// Returns the provider's endpoints, which may contain variables, with their keys.
pub(super) fn endpoints(client: &mut OAuth2Spec) -> impl Iterator<Item = (&'static str, &mut String)> {
    let urls = [
        ("token_url", Some(&mut client.token_url)),
        ("authorize_url", client.authorize_url.as_mut()),
        ("refresh_url", client.refresh_url.as_mut()),
        ("revoke_url", client.revoke_url.as_mut()),
    ];
    urls.into_iter().filter_map(|(key, url)| Some((key, url?)))
}

/// Returns the variables that a link must supply.
pub(super) fn variable_names(client: &OAuth2Spec) -> BTreeSet<String> {
    let mut copy = client.clone();
    let templates = endpoints(&mut copy).map(|(_, url)| &*url).chain(&client.api_url).chain(&client.issuer);
    let names = templates.chain(&client.check).flat_map(|text| template::variables(text));
    names.filter(|name| !name.starts_with(CALLBACK_PREFIX)).map(str::to_owned).collect()
}

/// Returns the variables that the provider's redirect must supply, with their prefix. The browser can change them, so
/// they are allowed only in requests to the API, and not in the endpoints that get the client's secret.
pub(super) fn callback_names(client: &OAuth2Spec) -> BTreeSet<String> {
    let templates = client.api_headers.values().chain(&client.api_url).chain(&client.check);
    let names = templates.flat_map(|text| template::variables(text));
    names.filter(|name| name.starts_with(CALLBACK_PREFIX)).map(str::to_owned).collect()
}

/// Returns the variables that the client takes from the `query` of a redirect, or the first that is missing or invalid.
///
/// The browser can change them, so they can choose among a customer's own accounts, but prove nothing.
pub(super) fn callback_variables(
    client: &OAuth2Spec,
    query: &BTreeMap<String, String>,
) -> Result<Variables, MissingVariable> {
    let mut variables = Variables::new();
    for name in callback_names(client) {
        match query.get(&name[CALLBACK_PREFIX.len()..]) {
            Some(value) if template::is_identifier(value) => variables.insert(name, value.clone()),
            _ => return Err(MissingVariable { name }),
        };
    }
    Ok(variables)
}

/// Returns a value for each variable, with which the client's templates can be tried.
pub(super) fn example_variables(client: &OAuth2Spec) -> Variables {
    variable_names(client).into_iter().chain(callback_names(client)).map(|name| (name, "a".to_owned())).collect()
}

/// Returns the variables of a link or an import, normalized, if they are exactly those that the client needs.
pub(super) fn check_variables(client: &OAuth2Spec, given: &BTreeMap<String, String>) -> Result<Variables, TenantError> {
    let names = variable_names(client);
    if !given.keys().eq(&names) {
        let expected =
            if names.is_empty() { "be empty".to_owned() } else { format!("have exactly the keys {names:?}") };
        return Err(TenantError::Invalid(format!("`variables` must {expected}")));
    }
    let mut variables = Variables::new();
    for (name, value) in given {
        let Some(value) = template::normalize_value(value) else {
            return Err(TenantError::Invalid(format!(
                "variable `{name}` must be one label of a host name, such as `my-shop`: letters, digits and hyphens"
            )));
        };
        variables.insert(name.clone(), value);
    }
    Ok(variables)
}

/// Fills in the variables of the provider's endpoints and of `issuer`.
pub(super) fn with_variables(mut client: OAuth2Spec, variables: &Variables) -> Result<OAuth2Spec, MissingVariable> {
    for (_, url) in endpoints(&mut client) {
        *url = expand(url, variables)?;
    }
    if let Some(issuer) = &mut client.issuer {
        *issuer = expand(issuer, variables)?;
    }
    Ok(client)
}

fn expand(text: &str, variables: &Variables) -> Result<String, MissingVariable> {
    template::expand(text, variables, &Value::Null).map_err(|name| MissingVariable { name: name.to_owned() })
}
