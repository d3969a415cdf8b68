//! The public pages of links. Intake passes their requests to [`Credentials::serve_link`].
//!
//! `/connect/NAME/TOKEN` opens a link: it sets a cookie, and sends the browser to the provider's consent page.
//! `/connect/NAME/callback` receives the provider's redirect, or shows the form of an app that asks for a key.
//!
//! Their URLs hold secrets, so no response may be cached, framed or sent on as a referrer. They redirect only to URLs
//! that an operator has chosen.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::names::TenantName;
use forebay_core::model::url;
use http::header::{self, HeaderMap};
use http::request::Parts;
use http::response::Builder;
use http::{Method, Response, StatusCode};
use metrics::counter;

use super::{CONSENT_TIMEOUT, Consent, Link, LinkError, Linked, OUTCOMES};
use crate::credentials::oauth::PendingAuthorization;
use crate::credentials::phases::Progress;
use crate::credentials::{CredentialId, Credentials};

/// The number of characters of `state` that tell cookies apart. Each link has its own, so that two tabs do not collide.
const COOKIE_ID_LENGTH: usize = 12;
/// Headers with which browsers mark a request that the user has not asked for.
const PREFETCH_HEADERS: [&str; 4] = ["sec-purpose", "purpose", "x-purpose", "x-moz"];

/// A request for one of the pages.
pub struct LinkPage<'a> {
    request: &'a Parts,
    /// The `NAME` in the path: that of the app, or `TENANT.NAME` for a tenant's own OAuth2 client.
    pub(super) segment: &'a str,
    /// The link's token, or `callback`.
    pub(super) last: &'a str,
    /// The body of a `POST`, which the caller has to read.
    pub body: Bytes,
}

impl<'a> LinkPage<'a> {
    /// Maximum size of [`Self::body`].
    pub const BODY_BYTES_MAX: usize = 64 * 1_024;

    /// Returns `true` if the request submits a form.
    pub fn has_body(&self) -> bool {
        self.request.method == Method::POST
    }

    /// Recognizes a request by the end of its path, because a proxy may leave the path of the public URL in front.
    pub fn parse(request: &'a Parts) -> Option<Self> {
        let path = request.uri.path();
        let is_form = request.method == Method::POST && path.ends_with("/callback");
        // Paths below `/in/` belong to webhooks, even if they end like that of a link.
        if !(is_form || matches!(request.method, Method::GET | Method::HEAD)) || path.starts_with("/in/") {
            return None;
        }
        let mut segments = path.rsplit('/');
        let last = segments.next()?;
        let segment = segments.next()?;
        (segments.next()? == "connect").then_some(Self { request, segment, last, body: Bytes::new() })
    }
}

impl Credentials {
    /// Responds to a request for a link or its callback. Anyone may send one.
    pub async fn serve_link(self: &Arc<Self>, page: LinkPage<'_>) -> Response<Bytes> {
        let LinkPage { request, segment, last, body } = page;
        let result = if request.method == Method::HEAD {
            // A `HEAD` request must not use up the link.
            Ok(finish(start(), String::new()))
        } else if !is_navigation(&request.headers) {
            Err(LinkError::NotNavigation)
        } else if last == "callback" {
            self.serve_callback(segment, request, body).await
        } else {
            let referer = request.headers.get(header::REFERER).and_then(|value| value.to_str().ok());
            self.open_link(segment, last, referer).await.map(|consent| send_to_provider(&consent))
        };
        result.unwrap_or_else(|error| {
            counter!(OUTCOMES, "outcome" => error.code()).increment(1);
            error_page(start(), &error)
        })
    }
}

/// Returns the last response of a link. After a failure, it also deletes the link's cookie.
pub(super) fn conclude(
    id: &CredentialId,
    link: &Link,
    pending: &PendingAuthorization,
    result: &Result<Linked, LinkError>,
) -> Response<Bytes> {
    let mut response = start();
    if result.is_err() {
        response = response.header(header::SET_COOKIE, cookie(pending, "", Duration::ZERO));
    }
    match (&link.return_url, result.as_ref().map(|linked| linked.progress)) {
        (Some(url), _) if link.is_for_connection() => {
            redirect(response, &with_connection(with_result(url, id, result), id, result))
        }
        (Some(url), _) => redirect(response, &with_result(url, id, result)),
        (None, Ok(Progress::Connected)) => html(response, "Connected", "<p>You can close this page.</p>"),
        // The tokens or the key are stored, but the `on_connect` flows that try them have not ended yet.
        (None, Ok(Progress::Pending)) => {
            html(response, "Almost connected", "<p>The connection is being set up. You can close this page.</p>")
        }
        (None, Err(error)) => error_page(response, error),
    }
}

/// Counts and logs how an attempt to connect has ended.
pub(super) fn report(id: &CredentialId, result: &Result<Linked, LinkError>) {
    let app = id.name.as_str();
    let tenant = id.tenant.as_ref().map(TenantName::as_str);
    let outcome = result.as_ref().map_or_else(LinkError::code, |linked| linked.progress.into());
    counter!(OUTCOMES, "outcome" => outcome).increment(1);
    match result {
        Ok(_) | Err(LinkError::AccessDenied) => tracing::info!(app, tenant, outcome, "a link has ended"),
        Err(error) => tracing::warn!(app, tenant, outcome, detail = error.detail(), "a link has failed"),
    }
}

/// Returns `false` for a prefetch, and for a request that a page makes for an image, a frame or a script.
fn is_navigation(headers: &HeaderMap) -> bool {
    !PREFETCH_HEADERS.iter().any(|name| headers.contains_key(*name))
        && headers.get("sec-fetch-dest").is_none_or(|destination| destination == "document")
}

/// Returns a request's cookies as `name=value`. Other cookies of the same site may hold any bytes.
///
/// Only ASCII whitespace is trimmed: a browser lets any site set a cookie with other whitespace before `__Host-`.
pub(super) fn cookies(headers: &HeaderMap) -> Vec<&str> {
    let pairs = headers.get_all(header::COOKIE).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(|pair| str::from_utf8(pair.trim_ascii()).ok()).collect()
}

/// Returns a link's cookie as `name=value`.
///
/// With the prefix `__Host-`, a sibling domain or a network attacker cannot plant it in a victim's browser.
/// Browsers accept that prefix only over HTTPS.
pub(super) fn cookie_pair(pending: &PendingAuthorization, value: &str) -> String {
    let prefix = if is_https(pending) { "__Host-" } else { "" };
    format!("{prefix}forebay-link-{}={value}", &pending.state[pending.state.len() - COOKIE_ID_LENGTH..])
}

/// Returns a `Set-Cookie` value. `__Host-` requires `Path=/`, and `Lax` admits the redirect from the provider's site.
fn cookie(pending: &PendingAuthorization, value: &str, lifetime: Duration) -> String {
    let secure = if is_https(pending) { "; Secure" } else { "" };
    format!("{}; Path=/; Max-Age={}; HttpOnly; SameSite=Lax{secure}", cookie_pair(pending, value), lifetime.as_secs())
}

fn is_https(pending: &PendingAuthorization) -> bool {
    pending.redirect_uri.get(.."https:".len()).is_some_and(|scheme| scheme.eq_ignore_ascii_case("https:"))
}

fn send_to_provider(consent: &Consent) -> Response<Bytes> {
    let cookie = cookie(&consent.pending, &consent.cookie, CONSENT_TIMEOUT);
    let response = start().header(header::SET_COOKIE, cookie);
    if !consent.is_tenant_defined {
        return redirect(response, &consent.url);
    }
    // A tenant has chosen this URL. A redirect would let it use this host's name to lead people to any site, so the
    // user is shown where the link goes and has to click.
    let origin = url::parse(&consent.url).map(|url| url::origin(&url)).unwrap_or_default();
    let body = format!(
        "<p>This link leads to another site. Continue only if you know it.</p><p><a href=\"{}\">Continue to {}</a></p>",
        escape(&consent.url),
        escape(&origin)
    );
    html(response, "Connect an account", &body)
}

/// Appends the parameters that tell the application how a link has ended to its `return_url`.
pub(super) fn with_result(return_url: &str, id: &CredentialId, result: &Result<Linked, LinkError>) -> String {
    let separator = if return_url.contains('?') { '&' } else { '?' };
    let status = match result {
        Ok(linked) => <&str>::from(linked.progress).to_owned(),
        Err(error) => format!("failed&error={}", error.code()),
    };
    let tenant = id.tenant.as_ref().map(|tenant| format!("&tenant={tenant}")).unwrap_or_default();
    format!("{return_url}{separator}status={status}{tenant}&app={}", id.name)
}

/// Appends the name and the ID of the connection, except where the application has a parameter of its own.
fn with_connection(url: String, id: &CredentialId, result: &Result<Linked, LinkError>) -> String {
    let stored = result.as_ref().ok().map(|linked| &linked.stored);
    let name = stored.map_or(id, |stored| &stored.credential).connection.to_string();
    let connection_id = stored.and_then(|stored| stored.connection.as_ref()).map(ToString::to_string);
    [("connection", Some(name)), ("connection_id", connection_id)].into_iter().fold(url, |url, (key, value)| {
        let query = url.split_once('?').map_or("", |(_, query)| query);
        let is_taken = form_urlencoded::parse(query.as_bytes()).any(|(own, _)| own == key);
        match value {
            Some(value) if !is_taken => format!("{url}&{key}={value}"),
            _ => url,
        }
    })
}

fn error_page(response: Builder, error: &LinkError) -> Response<Bytes> {
    let status = match error {
        LinkError::InvalidLink => StatusCode::NOT_FOUND,
        LinkError::WrongOrigin | LinkError::WrongBrowser | LinkError::NotNavigation => StatusCode::FORBIDDEN,
        LinkError::Unavailable(_) | LinkError::InProgress => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::BAD_REQUEST,
    };
    let (title, advice) = match error {
        LinkError::InProgress => ("Still connecting", "Reload this page in a moment."),
        _ => ("Not connected", "Go back to the application and start again."),
    };
    let body =
        format!("<p>{}</p><p>{advice}</p><p>Error code: <code>{}</code></p>", escape(&error.to_string()), error.code());
    html(response.status(status).header("forebay-error", error.code()), title, &body)
}

/// Starts a response with the protective headers that all pages have.
pub(super) fn start() -> Builder {
    Response::builder()
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::REFERRER_POLICY, "no-referrer")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
        )
}

fn redirect(response: Builder, url: &str) -> Response<Bytes> {
    finish(response.status(StatusCode::SEE_OTHER).header(header::LOCATION, url.as_bytes()), String::new())
}

pub(super) fn html(response: Builder, title: &str, body: &str) -> Response<Bytes> {
    let page = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{title}</title>\
         <style>html{{color-scheme:light dark;font:1rem/1.5 system-ui}}body{{max-width:32rem;margin:4rem auto;\
         padding:0 1rem}}label{{font-weight:600}}input,textarea,button{{display:block;box-sizing:border-box;font:inherit;\
         padding:.5rem 1rem}}input,textarea{{width:100%}}[role=alert]{{border-left:4px solid #d33;padding-left:1rem}}\
         </style><h1>{title}</h1>{body}</html>"
    );
    finish(response.header(header::CONTENT_TYPE, "text/html; charset=utf-8"), page)
}

fn finish(response: Builder, body: String) -> Response<Bytes> {
    response.body(body.into()).expect("the headers consist of validated URLs and random tokens")
}

pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}
