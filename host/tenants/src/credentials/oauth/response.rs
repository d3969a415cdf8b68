//! Finds the tokens and their lifetime in the response of an OAuth2 token endpoint.
//!
//! Providers deviate from RFC 6749 in field names, nesting and units of time. This module tries the JSON pointers that
//! the credential configures, and then the usual spellings.

use std::time::Duration;

use forebay_api::{ExpiryUnit, OAuth2Spec};
use forebay_core::http::{parse_time, server_time};
use forebay_core::model::time::Timestamp;
use forebay_core::{json, pointer};
use forebay_platform::outbound::Response;
use serde_json::Value;

use super::{Cause, Grant, RESPONSE_BYTES_MAX, TOKEN_BYTES_MAX, TokenError, Tokens, jwt, refusal};
use crate::credentials::template;

const ACCESS_TOKEN_NAMES: [&str; 2] = ["access_token", "accessToken"];
const REFRESH_TOKEN_NAMES: [&str; 2] = ["refresh_token", "refreshToken"];
/// Lifetimes come first, because they do not depend on a clock.
const EXPIRY_NAMES: [&str; 6] = ["expires_in", "expiresIn", "expires_at", "expiresAt", "expires_on", "expires"];
/// The same for the refresh token. No standard names this.
const REFRESH_EXPIRY_NAMES: [&str; 7] = [
    "refresh_token_expires_in",
    "refreshTokenExpiresIn",
    "refresh_expires_in",
    "refreshExpiresIn",
    "x_refresh_token_expires_in",
    "refresh_token_expires_at",
    "refreshTokenExpiresAt",
];
/// A number may be a lifetime or a time of expiry. If it reads as a Unix time at most this many seconds ago, the token
/// has expired. As a lifetime, it would be over fifty years.
const EXPIRED_AGE_MAX_S: f64 = 365.0 * 86_400.0;
/// Longer lifetimes are shortened to a century, so that arithmetic on them cannot overflow.
const LIFETIME_MAX_S: f64 = 100.0 * 365.0 * 86_400.0;
/// Maximum number of values in a response that is decoded. In memory, each can take several hundred bytes.
const VALUES_MAX: usize = 4_096;

/// Parses a body as JSON or as a form, whatever its `Content-Type` says. Anything else, or anything too large, is null.
pub(in crate::credentials) fn decode(response: &Response) -> Value {
    // Every nested value follows one of these bytes, so counting them bounds the values without parsing.
    let values_max = || response.body.iter().filter(|byte| b",[{&".contains(byte)).count();
    if response.body.len() > RESPONSE_BYTES_MAX || values_max() > VALUES_MAX {
        return Value::Null;
    }
    let text = String::from_utf8_lossy(&response.body);
    let text = text.trim_start_matches('\u{feff}').trim();
    let is_form = text.contains('=')
        && !text.starts_with(['{', '['])
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'<');
    match serde_json::from_slice(&json::well_formed(text.as_bytes())) {
        Ok(value) => value,
        Err(_) if is_form => form_urlencoded::parse(text.as_bytes()).into_owned().collect(),
        Err(_) => Value::Null,
    }
}

/// Builds a tree of only the strings and numbers that `spec` can refer to, for JSON that [`decode`] refuses.
///
/// The rest is skipped, so its depth, its number of values and the range of its numbers do not matter.
fn decode_needed(spec: &OAuth2Spec, response: &Response) -> Value {
    let configured = [&spec.access_token_pointer, &spec.refresh_token_pointer, &spec.expiry_pointer];
    let mut paths: Vec<String> = configured.into_iter().flatten().cloned().collect();
    for parent in ["", token_parent(spec)] {
        for name in
            ACCESS_TOKEN_NAMES.iter().chain(&REFRESH_TOKEN_NAMES).chain(&EXPIRY_NAMES).chain(&REFRESH_EXPIRY_NAMES)
        {
            paths.push(format!("{parent}/{name}"));
        }
    }
    for path in spec.account.iter().chain(&spec.api_url).chain(&spec.label).flat_map(|text| template::pointers(text)) {
        paths.push(path.to_owned());
        // The first member may be a JWT, into which the pointer leads.
        paths.extend(path.split('/').nth(1).map(|name| format!("/{name}")));
    }
    paths.sort();
    paths.dedup();
    let text = String::from_utf8_lossy(&response.body);
    let text = json::well_formed(text.as_bytes());
    let mut tree = Value::Null;
    for path in &paths {
        let scalar = pointer::find_raw(&text, path).filter(|raw| !raw.starts_with(['{', '[']));
        let Some(value) = scalar.and_then(|raw| serde_json::from_str::<Value>(raw).ok()) else { continue };
        // An array becomes an object whose names are positions, in which a pointer selects the same.
        let mut slot = &mut tree;
        for name in path.split('/').skip(1) {
            if !slot.is_object() {
                *slot = Value::Object(serde_json::Map::new());
            }
            slot = &mut slot[name.replace("~1", "/").replace("~0", "~")];
        }
        *slot = value;
    }
    tree
}

/// Returns the pointer to the object that is configured to have the access token.
fn token_parent(spec: &OAuth2Spec) -> &str {
    spec.access_token_pointer.as_deref().and_then(|path| path.rsplit_once('/')).map_or("", |(parent, _)| parent)
}

/// Returns the refresh token of a successful response that has no usable access token.
fn lone_refresh_token(spec: &OAuth2Spec, body: &Value) -> Option<String> {
    let parent = body.pointer(token_parent(spec)).filter(|parent| parent.is_object()).unwrap_or(body);
    // Some providers report errors with the status 200. A remark about the parameter must not replace the token.
    candidates(body, spec.refresh_token_pointer.as_deref(), parent, &REFRESH_TOKEN_NAMES)
        .find_map(token)
        .filter(|text| text.len() <= TOKEN_BYTES_MAX && !text.contains(' '))
}

/// Returns the tokens in the response to a request for `grant`, or the error that it reports.
pub(in crate::credentials) fn tokens(
    spec: &OAuth2Spec,
    response: &Response,
    grant: Grant<'_>,
    now: Timestamp,
) -> Result<Tokens, TokenError> {
    let body = match decode(response) {
        Value::Null if response.status.is_success() => decode_needed(spec, response),
        body => body,
    };
    let pointer = spec.access_token_pointer.as_deref();
    let nested = pointer.and_then(|pointer| token_at(&body, pointer));
    // A provider may nest a user's token at first, and return it at the top when it is refreshed. In the first
    // response, a token at the top is someone else's.
    let may_be_at_top = pointer.is_none() || matches!(grant, Grant::RefreshToken(_));
    let parent_path = if nested.is_some() { token_parent(spec) } else { "" };
    let found = match nested {
        None if may_be_at_top => ACCESS_TOKEN_NAMES.iter().find_map(|name| Some((&body, token(&body[name])?))),
        nested => nested,
    };
    let (parent, access) = match found {
        Some(found) if response.status.is_success() => found,
        _ => {
            let mut error = refusal::error(response, &body, now);
            let may_have_rotated = matches!(grant, Grant::RefreshToken(_)) && !super::swaps_access_tokens(spec);
            if may_have_rotated && response.status.is_success() && error.cause == Cause::Unrelated {
                error.refresh = lone_refresh_token(spec, &body);
            }
            return Err(error);
        }
    };
    // Some providers include the scheme, which is added again when the token is sent.
    let adds_scheme = spec.header.is_none() && spec.prefix.is_none();
    let access = match access.strip_prefix("Bearer ") {
        Some(bare) if adds_scheme => bare.to_owned(),
        _ => access,
    };
    let refresh = candidates(&body, spec.refresh_token_pointer.as_deref(), parent, &REFRESH_TOKEN_NAMES)
        .find_map(refresh_token)
        .or_else(|| long_numeric_refresh_token(spec, response, parent_path));
    // A time of expiry is by the provider's clock, so it is compared with the response's `Date` if there is one.
    let now = server_time(&response.headers, now);
    // With an empty pointer, the operator says to ignore the expiry that the provider states.
    let stated = if spec.expiry_pointer.as_deref() == Some("") {
        None
    } else {
        candidates(&body, spec.expiry_pointer.as_deref(), parent, &EXPIRY_NAMES)
            .find_map(|value| lifetime(value, spec.expiry_unit, now))
            .or_else(|| Some(duration(jwt::expiry(&access)? - unix_seconds(now))))
    };
    // No provider answers a consent with nothing but an expired token, so a lifetime of zero means "never" here.
    let is_only_token = matches!(grant, Grant::Code { .. }) && refresh.is_none();
    let stated = stated.filter(|lifetime| !(is_only_token && lifetime.is_zero()));
    let lifetime = stated.or(spec.token_lifetime_s.map(|seconds| Duration::from_secs(seconds.into())));
    // Many tokens never expire, so a warning is due only if an expiry is configured or present but cannot be read.
    let expects_expiry = match spec.expiry_pointer.as_deref() {
        Some(pointer) => !pointer.is_empty(),
        None => EXPIRY_NAMES.iter().any(|name| !parent[name].is_null()),
    };
    if expects_expiry && lifetime.is_none() && !is_only_token {
        let client_id = &spec.client_id;
        tracing::warn!(client_id, "cannot read when a token expires: set `expiry_pointer` or `token_lifetime_s`");
    }
    let refresh_lifetime = refresh_lifetime(spec, parent, refresh.as_deref(), now);
    Ok(Tokens { access, refresh, lifetime, refresh_lifetime, response: body, account: None })
}

/// Returns the lifetime that the object `parent` or the refresh `token` itself states. Zero means that there is none.
fn refresh_lifetime(spec: &OAuth2Spec, parent: &Value, token: Option<&str>, now: Timestamp) -> Option<Duration> {
    REFRESH_EXPIRY_NAMES
        .iter()
        .find_map(|name| lifetime(&parent[name], spec.expiry_unit, now))
        .or_else(|| Some(duration(jwt::expiry(token?)? - unix_seconds(now))))
        .filter(|stated| !stated.is_zero())
}

/// Returns the object that has a token at `pointer`, and that token.
fn token_at<'a>(body: &'a Value, pointer: &str) -> Option<(&'a Value, String)> {
    let (parent, _) = pointer.rsplit_once('/')?;
    Some((body.pointer(parent)?, token(body.pointer(pointer)?)?))
}

/// Returns the value at a configured `pointer`, and then the members of `parent` that have one of the usual `names`.
fn candidates<'a>(
    body: &'a Value,
    pointer: Option<&str>,
    parent: &'a Value,
    names: &'static [&'static str],
) -> impl Iterator<Item = &'a Value> {
    let configured = pointer.and_then(|pointer| body.pointer(pointer));
    configured.into_iter().chain(names.iter().map(move |name| &parent[name]))
}

/// Returns `value` if it is a token that can be sent in a header.
pub(super) fn token(value: &Value) -> Option<String> {
    let is_printable = |token: &&str| !token.is_empty() && token.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    value.as_str().map(str::trim).filter(is_printable).map(str::to_owned)
}

/// Returns `value` if it can be a refresh token. Anything else must not replace the one that is stored.
fn refresh_token(value: &Value) -> Option<String> {
    // Zero is a placeholder for "none". A number beyond 64 bits has already lost digits.
    if let Some(number @ 1..) = value.as_u64() {
        return Some(number.to_string());
    }
    let text = value.as_str()?.trim();
    // Decoding puts U+FFFD in the place of invalid UTF-8 and of unpaired surrogates.
    let is_damaged = text.chars().any(|character| character.is_control() || character == char::REPLACEMENT_CHARACTER);
    (!text.is_empty() && !is_damaged).then(|| text.to_owned())
}

/// Returns a refresh token that is a number beyond 64 bits. Decoding has rounded it, so this reads the response's text.
fn long_numeric_refresh_token(spec: &OAuth2Spec, response: &Response, parent_path: &str) -> Option<String> {
    let usual_paths = REFRESH_TOKEN_NAMES.map(|name| format!("{parent_path}/{name}"));
    for path in spec.refresh_token_pointer.iter().chain(&usual_paths) {
        if let Some(raw) = pointer::find_raw(&response.body, path)
            && raw != "0"
            && raw.bytes().all(|byte| byte.is_ascii_digit())
        {
            return Some(raw.to_owned());
        }
    }
    None
}

/// Reads a lifetime in `unit`, a Unix time in seconds or a smaller unit, or a date. `now` is the provider's time.
pub(super) fn lifetime(value: &Value, unit: ExpiryUnit, now: Timestamp) -> Option<Duration> {
    // .NET writes a time as `/Date(MILLISECONDS)/`, optionally with an offset that does not change it.
    let text = value.as_str().map(str::trim);
    let text = text.and_then(|text| text.strip_prefix("/Date(")?.split(['+', '-', ')']).next()).or(text);
    let Some(number) = value.as_f64().or_else(|| text?.parse().ok()).filter(|number| number.is_finite()) else {
        return Some(duration(parse_time(text?)?.since(now).as_secs_f64()));
    };
    let now = unix_seconds(now);
    // The magnitude tells a Unix time, in nanoseconds down to seconds, from a lifetime in `unit`.
    let earliest = (now - EXPIRED_AGE_MAX_S).max(1e9);
    Some(duration(match unit {
        _ if number >= earliest * 1e9 => number / 1e9 - now,
        _ if number >= earliest * 1e6 => number / 1e6 - now,
        _ if number >= earliest * 1e3 => number / 1e3 - now,
        ExpiryUnit::Milliseconds => number / 1e3,
        _ if number >= earliest => number - now,
        ExpiryUnit::Seconds => number,
        ExpiryUnit::Minutes => number * 60.0,
        ExpiryUnit::Hours => number * 3_600.0,
        ExpiryUnit::Days => number * 86_400.0,
    }))
}

fn unix_seconds(time: Timestamp) -> f64 {
    time.as_millis() as f64 / 1e3
}

/// Rounds down to whole seconds, so that a token with less than one left counts as expired.
fn duration(seconds: f64) -> Duration {
    Duration::from_secs(seconds.clamp(0.0, LIFETIME_MAX_S) as u64)
}
