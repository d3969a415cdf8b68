//! An HTTP client that keeps cookies and submits forms, for tests that play a customer or an attacker.
//!
//! Unlike a browser, it follows a redirect only when told to, and ignores a cookie's path and other attributes. A test
//! can therefore stop at any point of an authorization, and send a cookie where a browser would not.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use forebay_testkit::http::Connection;
use http::header::{CONTENT_TYPE, COOKIE, HOST, LOCATION, ORIGIN, REFERER, SET_COOKIE};
use http::{HeaderMap, Method, Request, StatusCode};
use url::{Position, Url, form_urlencoded};

const REDIRECTS_MAX: usize = 10;

/// One user's cookies.
#[derive(Debug, Clone, Default)]
pub(crate) struct UserAgent {
    /// Values by origin and name.
    pub(crate) cookies: BTreeMap<String, BTreeMap<String, String>>,
    /// The `Origin` and `Referer` of all requests.
    pub(crate) origin: Option<String>,
}

/// A response, and the URL that it came from.
#[derive(Debug)]
pub(crate) struct Page {
    /// The requested URL.
    pub(crate) url: String,
    /// Status code.
    pub(crate) status: StatusCode,
    /// Response headers.
    pub(crate) headers: HeaderMap,
    /// Response body.
    pub(crate) text: String,
}

impl UserAgent {
    /// Returns a user who is on a page of `origin`.
    pub(crate) fn coming_from(origin: &str) -> Self {
        Self { origin: Some(origin.to_owned()), ..Self::default() }
    }

    /// Sends a GET request.
    pub(crate) async fn get(&mut self, url: &str) -> anyhow::Result<Page> {
        self.send(Method::GET, url, &[]).await
    }

    /// Sends a request, with `form` as its body.
    pub(crate) async fn send(&mut self, method: Method, url: &str, form: &[(&str, &str)]) -> anyhow::Result<Page> {
        let url = Url::parse(url)?;
        let cookies = self.cookies.entry(url.origin().ascii_serialization()).or_default();
        let pairs: Vec<String> = cookies.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut request = Request::builder().method(method).uri(&url[Position::BeforePath..Position::AfterQuery]);
        request = request.header(HOST, url.authority()).header(COOKIE, pairs.join("; ").into_bytes());
        if let Some(origin) = &self.origin {
            request = request.header(ORIGIN, origin).header(REFERER, format!("{origin}/"));
        }
        if !form.is_empty() {
            request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        let response = Connection::open(url.authority().parse()?).await?.send(request.body(body.into())?).await?;
        for cookie in response.headers.get_all(SET_COOKIE) {
            let pair = cookie.to_str()?.split(';').next().unwrap_or_default();
            let (name, value) = pair.split_once('=').context("a cookie has no value")?;
            cookies.insert(name.to_owned(), value.to_owned());
        }
        let text = String::from_utf8_lossy(&response.body).into_owned();
        Ok(Page { url: url.into(), status: response.status, headers: response.headers, text })
    }

    /// Follows redirects from `page`, and returns the final page.
    pub(crate) async fn follow(&mut self, mut page: Page) -> anyhow::Result<Page> {
        for _ in 0..REDIRECTS_MAX {
            let Some(next) = page.location() else { return Ok(page) };
            page = self.get(next.as_str()).await?;
        }
        bail!("too many redirects: {page:?}")
    }

    /// Submits the form of `page` that has this `action`, with its hidden inputs and `fields`, and follows redirects.
    pub(crate) async fn submit(&mut self, page: &Page, action: &str, fields: &[(&str, &str)]) -> anyhow::Result<Page> {
        let is_wanted = |form: &&str| attribute(form, "action") == Some(action);
        let form = page.text.split("<form").find(is_wanted).with_context(|| format!("no form {action}: {page:?}"))?;
        let inputs = form.split("</form>").take(1).flat_map(|form| form.split("<input"));
        let hidden = inputs.filter(|input| attribute(input, "type") == Some("hidden"));
        let mut form: Vec<_> =
            hidden.filter_map(|input| attribute(input, "name").zip(attribute(input, "value"))).collect();
        form.extend(fields);
        let page = self.send(Method::POST, Url::parse(&page.url)?.join(action)?.as_str(), &form).await?;
        self.follow(page).await
    }
}

impl Page {
    /// Returns the target of a redirect.
    pub(crate) fn location(&self) -> Option<Url> {
        Url::parse(&self.url).ok()?.join(self.headers.get(LOCATION)?.to_str().ok()?).ok()
    }

    /// Returns a parameter in the query of a redirect's target.
    pub(crate) fn redirect_parameter(&self, name: &str) -> Option<String> {
        self.location()?.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
    }
}

/// Returns a quoted attribute of the tag in which `html` begins.
fn attribute<'a>(html: &'a str, name: &str) -> Option<&'a str> {
    html.split('>').next()?.split_once(&format!(" {name}=\""))?.1.split('"').next()
}
