//! Builds the HTTP requests to an OAuth2 provider's token and revocation endpoints.
//!
//! The caller fills [`Parameters`] with the defaults of the protocol. [`Provider::request`] adds the client's
//! authentication, and then applies the credential's options, such as `token_params`, which can replace or remove any
//! parameter. The values of those options are templates, whose `{name}` is taken from [`Placeholders`].
//!
//! Providers mostly differ in which parameters they want, and under which names, so this one mechanism covers another
//! grant type, a renamed client ID or a second scope parameter. An OAuth2 library would fix exactly the parts that
//! vary. No option selects the grant type, because the others imply it and could contradict it.

use std::collections::BTreeMap;

use bytes::Bytes;
use data_encoding::BASE64;
use forebay_api::{ClientAuth, OAuth2Spec, RequestFormat};
use forebay_core::model::url;
use forebay_platform::env::Env;
use forebay_platform::outbound;
use form_urlencoded::Serializer;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, Request};
use serde_json::{Value, json};

use super::jwt::PrivateKey;
use super::option_error::OptionError;
use super::{TokenError, failed};
use crate::random_token;

const JWT_ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
const DEFAULT_JWT_LIFETIME_S: u32 = 180;
/// A JWT is backdated by this much, because providers refuse one that was issued in their future.
const JWT_BACKDATING_S: i64 = 60;
/// Maximum length of the scopes with their separators.
const SCOPE_BYTES_MAX: usize = 16 * 1_024;
/// Maximum number of entries in a map of parameters, headers or claims. Each is compared with the others.
const ENTRIES_MAX: usize = 64;
/// Maximum size of the values of such a map, with their placeholders filled in.
const EXPANDED_BYTES_MAX: usize = 64 * 1_024;

/// The values of `{name}` in options.
pub(super) struct Placeholders(BTreeMap<String, String>);

impl Placeholders {
    /// Returns the placeholders that are not secret: `client_id` and `scope`.
    pub(super) fn public(spec: &OAuth2Spec) -> Result<Self, OptionError> {
        let separator = spec.scope_separator.as_deref().unwrap_or(" ");
        if spec.scopes.iter().map(|scope| scope.len() + separator.len()).sum::<usize>() > SCOPE_BYTES_MAX {
            return Err(OptionError::ScopesTooLong { bytes_max: SCOPE_BYTES_MAX });
        }
        let scope = spec.scopes.join(separator);
        Ok(Self(BTreeMap::from([("client_id".to_owned(), spec.client_id.clone()), ("scope".to_owned(), scope)])))
    }

    /// Adds the secrets that the credential states.
    pub(super) fn add_secrets(&mut self, spec: &OAuth2Spec) -> Result<(), OptionError> {
        check_entries("secret_params", &spec.secret_params)?;
        self.set("client_secret", spec.client_secret.as_deref().unwrap_or_default());
        spec.secret_params.iter().for_each(|(name, value)| self.set(name, value));
        Ok(())
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }

    /// Returns a value, which is empty if this request has none.
    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Fills in the map of options that is called `key`. Fails before the result grows beyond its limit.
    pub(super) fn expand(&self, key: &str, templates: &Options) -> Result<Options, OptionError> {
        check_entries(key, templates)?;
        let mut bytes = templates.values().map(String::len).sum::<usize>();
        // Beyond the limit, values are only counted, so that an oversized result is never allocated.
        let mut value = |name: &str| {
            bytes += self.get(name).len();
            if bytes <= EXPANDED_BYTES_MAX { self.get(name) } else { "" }
        };
        let expanded = templates.iter().map(|(name, template)| (name.clone(), expand(template, &mut value))).collect();
        if bytes > EXPANDED_BYTES_MAX {
            return Err(OptionError::ExpansionTooLarge { key: key.to_owned(), bytes_max: EXPANDED_BYTES_MAX });
        }
        Ok(expanded)
    }
}

/// Parameters, headers or claims by name.
pub(super) type Options = BTreeMap<String, String>;

fn check_entries(key: &str, options: &Options) -> Result<(), OptionError> {
    if options.len() > ENTRIES_MAX {
        return Err(OptionError::TooManyEntries { key: key.to_owned(), entries_max: ENTRIES_MAX });
    }
    Ok(())
}

/// Returns the `jwt_claims` that are strings, and so can have placeholders.
pub(super) fn text_claims(spec: &OAuth2Spec) -> Options {
    spec.jwt_claims.iter().filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
}

/// Replaces each `{name}` in `template`. Other braces, such as those of JSON, are kept. Values are not expanded again.
pub(super) fn expand<'a>(template: &str, mut value: impl FnMut(&str) -> &'a str) -> String {
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    let mut parts = template.split('{');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once('}').filter(|(name, _)| is_name(name)) {
            Some((name, rest)) => expanded.extend([value(name), rest]),
            None => expanded.extend(["{", part]),
        }
    }
    expanded
}

/// An endpoint and the parameters for it. No name occurs twice, not even once in the URL and once in the body.
pub(super) struct Parameters<'a> {
    endpoint: &'a str,
    /// The `name=value` pairs of the configured URL, as they were written.
    query: Vec<&'a str>,
    values: Vec<(String, String)>,
}

impl<'a> Parameters<'a> {
    pub(super) fn new(url: &'a str) -> Self {
        let (endpoint, query) = url.split_once('?').unwrap_or((url, ""));
        Self { endpoint, query: query.split('&').filter(|pair| !pair.is_empty()).collect(), values: Vec::new() }
    }

    /// Replaces a parameter, or removes it if `value` is empty.
    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.query.retain(|pair| !is_named(pair, name));
        self.values.retain(|(other, _)| other != name);
        if !value.is_empty() {
            self.values.push((name.to_owned(), value.to_owned()));
        }
    }

    /// Sets a parameter unless it has a value, which may be in the URL.
    pub(super) fn suggest(&mut self, name: &str, value: &str) {
        if !self.query.iter().any(|pair| is_named(pair, name)) && self.values.iter().all(|(other, _)| other != name) {
            self.set(name, value);
        }
    }

    pub(super) fn apply(&mut self, options: &Options) {
        options.iter().for_each(|(name, value)| self.set(name, value));
    }

    /// Returns the URL with all parameters in its query.
    pub(super) fn url_with_all(&self) -> String {
        // Every server reads `%20` as a space, but in a query some take `+` literally.
        self.url_with(&self.form().replace('+', "%20"))
    }

    fn url_with(&self, more: &str) -> String {
        let pairs = Vec::from_iter(self.query.iter().copied().chain([more]).filter(|pair| !pair.is_empty()));
        if pairs.is_empty() { self.endpoint.to_owned() } else { format!("{}?{}", self.endpoint, pairs.join("&")) }
    }

    fn form(&self) -> String {
        Serializer::new(String::new()).extend_pairs(&self.values).finish()
    }
}

fn is_named(pair: &str, name: &str) -> bool {
    form_urlencoded::parse(pair.as_bytes()).any(|(found, _)| found == name)
}

/// A credential's options, with its key parsed.
pub(in crate::credentials) struct Provider<'a> {
    pub(super) spec: &'a OAuth2Spec,
    key: Option<PrivateKey>,
    env: &'a Env,
}

impl<'a> Provider<'a> {
    pub(in crate::credentials) fn new(spec: &'a OAuth2Spec, env: &'a Env) -> Result<Self, OptionError> {
        Ok(Self { spec, key: PrivateKey::of(spec)?, env })
    }

    /// Returns the configured token endpoint, or else the one that the key file names.
    pub(super) fn token_url(&self) -> &str {
        let from_file = self.key.as_ref().and_then(|key| key.file.token_uri.as_deref());
        match from_file {
            Some(url) if self.spec.token_url.is_empty() => url,
            _ => &self.spec.token_url,
        }
    }

    /// Returns `true` if the private key was given as the JSON file of a service account, such as Google issues.
    pub(super) fn has_key_file(&self) -> bool {
        self.key.as_ref().is_some_and(|key| key.file.client_email.is_some())
    }

    /// Returns the placeholders that all token requests have. Each call signs a new JWT.
    pub(super) fn placeholders(&self) -> Result<Placeholders, OptionError> {
        let mut placeholders = Placeholders::public(self.spec)?;
        if let Some(key) = &self.key {
            let jwt = self.jwt(key, &placeholders)?;
            placeholders.set("jwt", &jwt);
        }
        placeholders.add_secrets(self.spec)?;
        Ok(placeholders)
    }

    fn jwt(&self, key: &PrivateKey, placeholders: &Placeholders) -> Result<String, OptionError> {
        let spec = self.spec;
        let now = self.env.now().as_millis() / 1_000;
        let mut claims = json!({
            "iss": key.file.client_email.as_ref().unwrap_or(&spec.client_id),
            "iat": now - JWT_BACKDATING_S,
            "exp": now + i64::from(spec.jwt_lifetime_s.unwrap_or(DEFAULT_JWT_LIFETIME_S)),
        });
        // An app that customers install, such as a GitHub App, needs only the claims above.
        if spec.installation_token_url.is_none() {
            claims["aud"] = self.token_url().into();
            claims["jti"] = random_token(self.env).into();
            // The JWT either authenticates the client, or is itself the grant and then states the scopes (RFC 7523).
            if spec.client_auth == ClientAuth::PrivateKeyJwt {
                claims["sub"] = spec.client_id.as_str().into();
                claims["nbf"] = claims["iat"].clone();
            } else {
                claims["scope"] = placeholders.get("scope").into();
            }
        }
        let texts = placeholders.expand("jwt_claims", &text_claims(spec))?;
        for (name, value) in &spec.jwt_claims {
            claims[name] = match value {
                Value::String(_) => texts[name].as_str().into(),
                // These claims are strings, even if the provider's IDs look like numbers.
                Value::Number(id) if matches!(name.as_str(), "iss" | "sub" | "aud") => id.to_string().into(),
                value => value.clone(),
            };
        }
        Ok(key.sign(&spec.jwt_header, claims)?)
    }

    /// Authenticates the client, applies the `options` that are called `key` to the parameters, and encodes them.
    pub(super) fn request(
        &self,
        mut parameters: Parameters<'_>,
        key: &str,
        options: &Options,
        placeholders: &Placeholders,
    ) -> Result<Request<Bytes>, TokenError> {
        let authorization = self.authenticate(&mut parameters, placeholders);
        parameters.apply(&placeholders.expand(key, options).map_err(failed)?);
        let mut request = match self.spec.request_format {
            RequestFormat::Form => new_post(&parameters, "application/x-www-form-urlencoded", parameters.form())?,
            RequestFormat::Json => {
                new_post(&parameters, "application/json", Value::from_iter(parameters.values.clone()).to_string())?
            }
            RequestFormat::Query => new_request(Method::GET, &parameters.url_with_all(), String::new())?,
        };
        set_header(&mut request, AUTHORIZATION, &authorization.unwrap_or_default())?;
        self.add_headers(&mut request, placeholders)?;
        Ok(request)
    }

    pub(super) fn add_headers(
        &self,
        request: &mut Request<Bytes>,
        placeholders: &Placeholders,
    ) -> Result<(), TokenError> {
        for (name, value) in placeholders.expand("token_headers", &self.spec.token_headers).map_err(failed)? {
            set_header(request, name.parse().map_err(failed)?, &value)?;
        }
        Ok(())
    }

    /// Adds the client's parameters, or returns its `Authorization` header.
    fn authenticate(&self, parameters: &mut Parameters<'_>, placeholders: &Placeholders) -> Option<String> {
        let id = self.spec.client_id.as_str();
        let secret = placeholders.get("client_secret");
        let basic = |id: &str, secret: &str| format!("Basic {}", BASE64.encode(format!("{id}:{secret}").as_bytes()));
        match self.spec.client_auth {
            // RFC 6749 has the ID and the secret form-encoded first. `BasicUnencoded` is for providers that do not
            // decode them.
            ClientAuth::Basic if !secret.is_empty() => return Some(basic(&encode(id), &encode(secret))),
            ClientAuth::BasicUnencoded => return Some(basic(id, secret)),
            // If no user is involved, the signed JWT is the grant, and also identifies the client (RFC 7521, section
            // 4.1).
            ClientAuth::Basic if self.key.is_some() && !self.spec.needs_grant() => {}
            ClientAuth::Basic | ClientAuth::Body => {
                parameters.suggest("client_id", id);
                parameters.suggest("client_secret", secret);
            }
            ClientAuth::PrivateKeyJwt => {
                parameters.suggest("client_id", id);
                parameters.set("client_assertion_type", JWT_ASSERTION_TYPE);
                parameters.set("client_assertion", placeholders.get("jwt"));
            }
            ClientAuth::None => {}
        }
        None
    }
}

fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

/// Returns a request that asks for JSON, without which some providers answer with a form or with XML.
pub(super) fn new_request(method: Method, url: &str, body: String) -> Result<Request<Bytes>, TokenError> {
    let mut request = Request::new(Bytes::from(body));
    *request.method_mut() = method;
    *request.uri_mut() = url::parse(url).map_err(|error| failed(format!("the endpoint {error}")))?;
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
    request.headers_mut().insert(USER_AGENT, outbound::USER_AGENT);
    Ok(request)
}

/// Returns a `POST` to the endpoint of `parameters`, whose URL keeps only the query that was configured.
fn new_post(
    parameters: &Parameters<'_>,
    content_type: &'static str,
    body: String,
) -> Result<Request<Bytes>, TokenError> {
    let mut request = new_request(Method::POST, &parameters.url_with(""), body)?;
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(request)
}

/// Replaces a header, or removes it if `value` is empty.
pub(super) fn set_header(request: &mut Request<Bytes>, name: HeaderName, value: &str) -> Result<(), TokenError> {
    if value.is_empty() {
        request.headers_mut().remove(name);
        return Ok(());
    }
    let mut value = HeaderValue::from_bytes(value.as_bytes())
        .map_err(|_| failed(format!("header `{name}` has an invalid value")))?;
    value.set_sensitive(true);
    request.headers_mut().insert(name, value);
    Ok(())
}
