//! HTTP client for the admin API.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use forebay_api::{ErrorBody, Readiness};
use forebay_platform::local_hosts;
use http::{Method, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use reqwest::Certificate;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use super::exit::CliError;
use super::output::print;

/// Environment variable that holds the admin token.
const TOKEN_ENV_VAR: &str = "FOREBAY_ADMIN_TOKEN";
/// How messages name the setting that holds the admin API's URL.
const ADMIN_URL: &str = "--admin or FOREBAY_ADMIN_URL";
/// Default request timeout.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for requests that load, compile or run packs. They may first wait five minutes for another such request.
const PACK_TIMEOUT: Duration = Duration::from_secs(630);
/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 64 * 1_024 * 1_024;
/// Connection errors that indicate a TLS mismatch, and their remedies.
const TLS_HINTS: [(&str, &str); 4] = [
    ("UnknownIssuer", " (pass the CA's certificate with --ca-file)"),
    ("CaUsedAsEndEntity", " (create a self-signed certificate with basicConstraints=CA:FALSE)"),
    ("invalid HTTP version", " (if the host uses TLS, pass an https URL)"),
    ("InvalidContentType", " (if the host does not use TLS, pass an http URL)"),
];

/// The heading under which the help lists how to reach a host.
pub(super) const HOST_OPTIONS: &str = "Host options";

/// Options shared by all commands that call the admin API.
#[derive(Debug, Clone, Args)]
pub(super) struct HostArguments {
    /// Admin API URL; the token is read from FOREBAY_ADMIN_TOKEN, or else is the one that your own host has generated
    #[arg(long, value_name = "URL", env = "FOREBAY_ADMIN_URL", hide_env_values = true)]
    #[arg(default_value = "http://127.0.0.1:8081", global = true, help_heading = HOST_OPTIONS)]
    admin: Uri,
    /// PEM file of CA certificates to trust for an https URL, instead of the system's
    #[arg(long, value_name = "FILE", env = "FOREBAY_CA_FILE", global = true, help_heading = HOST_OPTIONS)]
    ca_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long, global = true)]
    pub(super) json: bool,
}

/// Admin API client for one host.
pub(super) struct Client {
    http: reqwest::Client,
    /// Scheme and authority of the admin API.
    origin: String,
    token: Token,
    timeout: Duration,
}

/// The token that a client sends.
enum Token {
    None,
    Given(String),
    /// That of the user's own host at this address. Each request looks it up, because a command can outlive the host.
    Local(SocketAddr),
}

/// A buffered response body.
pub(super) struct ApiResponse {
    body: Bytes,
}

impl Client {
    pub(super) fn new(args: &HostArguments) -> Result<Self, CliError> {
        Self::with_url(&args.admin, args.ca_file.as_deref())
    }

    /// Creates a client for requests that load, compile or run packs, which may take minutes.
    pub(super) fn for_packs(args: &HostArguments) -> Result<Self, CliError> {
        Self::new(args).map(Self::with_pack_timeout)
    }

    /// Gives requests as much time as [`Self::for_packs`] does.
    pub(super) fn with_pack_timeout(self) -> Self {
        Self { timeout: PACK_TIMEOUT, ..self }
    }

    /// Creates a client for the admin API at `admin`.
    pub(super) fn with_url(admin: &Uri, ca_file: Option<&Path>) -> Result<Self, CliError> {
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (admin.scheme_str(), admin.authority()) else {
            let message = format!("{ADMIN_URL} must be an http or https URL, such as http://127.0.0.1:8081");
            return Err(CliError::Usage(message));
        };
        if admin.to_string().contains('@') {
            let message = format!("{ADMIN_URL} must not contain a user or a password: set {TOKEN_ENV_VAR}");
            return Err(CliError::Usage(message));
        }
        let roots = ca_file.map(read_ca_file).transpose()?;
        let token = match std::env::var(TOKEN_ENV_VAR) {
            Ok(token) if !token.is_empty() => Token::Given(token),
            _ => local_listener(admin).map_or(Token::None, Token::Local),
        };
        let mut builder = http_builder(admin, roots);
        if let Token::Local(address) = token {
            // Another program may listen on the other address of this name.
            builder = builder.resolve("localhost", address);
        }
        let http = builder.build().map_err(|error| CliError::Failed(with_sources(&error)))?;
        Ok(Self { http, origin: format!("{scheme}://{authority}"), token, timeout: TIMEOUT })
    }

    /// Ignores the token in the environment, which is meant for another host.
    pub(super) fn without_token(self) -> Self {
        Self { token: Token::None, ..self }
    }

    /// Uses the token of a host that this command has started.
    pub(super) fn with_token(self, token: String) -> Self {
        Self { token: Token::Given(token), ..self }
    }

    /// Sends a GET request. A non-2xx status is an error.
    pub(super) async fn get(&self, path: &str) -> Result<ApiResponse, CliError> {
        self.request(Method::GET, path, Bytes::new()).await
    }

    /// Like [`Self::get`], but returns `None` if the resource does not exist.
    pub(super) async fn find(&self, path: &str) -> Result<Option<ApiResponse>, CliError> {
        match self.get(path).await {
            Err(CliError::NotFound(_)) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Like [`Self::get`], but returns `None` if the token may not make the request.
    pub(super) async fn get_if_permitted(&self, path: &str) -> Result<Option<ApiResponse>, CliError> {
        match self.request_any_status(Method::GET, path, Bytes::new()).await? {
            (status, response) if status.is_success() => Ok(Some(response)),
            (StatusCode::FORBIDDEN, _) => Ok(None),
            (status, response) => Err(api_error(status, &response.body)),
        }
    }

    /// Returns the host's readiness, which is also the body of a `503`.
    pub(super) async fn readiness(&self) -> Result<Readiness, CliError> {
        self.request_any_status(Method::GET, "/readyz", Bytes::new()).await?.1.json()
    }

    /// Sends a POST request with an empty body.
    pub(super) async fn post(&self, path: &str) -> Result<ApiResponse, CliError> {
        self.request(Method::POST, path, Bytes::new()).await
    }

    /// Sends a POST request with a JSON body.
    pub(super) async fn post_json(&self, path: &str, body: &impl Serialize) -> Result<ApiResponse, CliError> {
        self.request(Method::POST, path, serde_json::to_vec(body).map_err(anyhow::Error::from)?.into()).await
    }

    /// Sends a PUT request with a JSON body.
    pub(super) async fn put(&self, path: &str, body: &impl Serialize) -> Result<ApiResponse, CliError> {
        self.request(Method::PUT, path, serde_json::to_vec(body).map_err(anyhow::Error::from)?.into()).await
    }

    /// Sends a PATCH request with a JSON body.
    pub(super) async fn patch(&self, path: &str, body: &impl Serialize) -> Result<ApiResponse, CliError> {
        self.request(Method::PATCH, path, serde_json::to_vec(body).map_err(anyhow::Error::from)?.into()).await
    }

    /// Sends a DELETE request.
    pub(super) async fn delete(&self, path: &str) -> Result<ApiResponse, CliError> {
        self.request(Method::DELETE, path, Bytes::new()).await
    }

    /// Sends a POST request with raw file contents.
    pub(super) async fn post_file(&self, path: &str, file: Vec<u8>) -> Result<ApiResponse, CliError> {
        self.request(Method::POST, path, file.into()).await
    }

    async fn request(&self, method: Method, path: &str, body: Bytes) -> Result<ApiResponse, CliError> {
        let (status, response) = self.request_any_status(method, path, body).await?;
        if status.is_success() { Ok(response) } else { Err(api_error(status, &response.body)) }
    }

    async fn request_any_status(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(StatusCode, ApiResponse), CliError> {
        let mut request = self
            .http
            .request(method, format!("{}{path}", self.origin))
            .header(header::CONTENT_TYPE, "application/json")
            .timeout(self.timeout)
            .body(body);
        let token = match &self.token {
            Token::None => None,
            Token::Given(token) => Some(token.clone()),
            Token::Local(address) => local_hosts::token(*address),
        };
        let has_token = token.is_some();
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let request = request.build().map_err(|error| CliError::Usage(with_sources(&error)))?;
        let response = self.http.execute(request).await.map_err(|error| self.unreachable(&error.without_url()))?;
        let status = response.status();
        if status == StatusCode::UNAUTHORIZED && !has_token {
            return Err(CliError::Failed(format!(
                "no token: set {TOKEN_ENV_VAR}. Unless one is configured, it is in the file admin.token in the host's \
                 data directory"
            )));
        }
        let body = Limited::new(reqwest::Body::from(response), RESPONSE_BYTES_MAX);
        let body = body.collect().await.map_err(|error| self.unreachable(&*error))?.to_bytes();
        Ok((status, ApiResponse { body }))
    }

    fn unreachable(&self, error: &dyn std::error::Error) -> CliError {
        let reason = with_sources(error);
        let hint = TLS_HINTS.iter().find(|(symptom, _)| reason.contains(symptom)).map_or("", |(_, hint)| hint);
        CliError::Unreachable(format!("cannot reach the host at {}: {reason}{hint}", self.origin))
    }
}

/// Returns the loopback address that `url` names, where one of the user's own hosts could listen.
fn local_listener(url: &Uri) -> Option<SocketAddr> {
    let host = url.host()?;
    let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
    if host.eq_ignore_ascii_case("localhost") {
        let addresses = [SocketAddr::from((Ipv4Addr::LOCALHOST, port)), SocketAddr::from((Ipv6Addr::LOCALHOST, port))];
        return addresses.into_iter().find(|address| local_hosts::token(*address).is_some());
    }
    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    ip.is_loopback().then_some(SocketAddr::new(ip, port))
}

fn read_ca_file(file: &Path) -> Result<Vec<Certificate>, CliError> {
    let invalid = |reason: String| CliError::Usage(format!("--ca-file: {} {reason}", file.display()));
    forebay_platform::outbound::check_ca_file(file).map_err(|error| invalid(error.to_string()))?;
    let pem = forebay_platform::tls::read_pem(file)?;
    Certificate::from_pem_bundle(&pem).map_err(|error| invalid(with_sources(&error)))
}

/// Builds an HTTP client for the origin of `url`. `roots` replaces the system's CA certificates.
///
/// It does not follow redirects, and uses the proxy from the environment unless the host is local.
pub(super) fn http_client(url: &Uri, roots: Option<Vec<Certificate>>) -> reqwest::Result<reqwest::Client> {
    http_builder(url, roots).build()
}

fn http_builder(url: &Uri, roots: Option<Vec<Certificate>>) -> reqwest::ClientBuilder {
    // This only fails if a provider is already installed.
    let _ = forebay_platform::tls::provider().install_default();
    let mut builder = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
    if roots.is_some() || url.scheme_str() != Some("https") {
        // Skip loading the system's CA certificates, which fails if there are none.
        builder = builder.tls_certs_only(roots.unwrap_or_default());
    }
    if url.host().is_some_and(is_local) {
        builder = builder.no_proxy();
    }
    builder
}

/// Returns whether `host` is a loopback or wildcard address.
pub(super) fn is_local(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback() || ip.is_unspecified(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

/// Builder for a path and query string.
#[derive(Clone)]
pub(super) struct Query {
    path: String,
}

impl Query {
    pub(super) fn new(path: impl Into<String>) -> Self {
        Self { path: path.into() }
    }

    /// Appends a parameter if `value` is `Some`.
    pub(super) fn param(mut self, name: &str, value: Option<impl Display>) -> Self {
        if let Some(value) = value {
            let value: String = form_urlencoded::byte_serialize(value.to_string().as_bytes()).collect();
            let separator = if self.path.contains('?') { '&' } else { '?' };
            let _ = write!(self.path, "{separator}{name}={value}");
        }
        self
    }

    /// Returns the path and query string.
    pub(super) fn as_str(&self) -> &str {
        &self.path
    }
}

impl ApiResponse {
    /// Prints the raw body if `--json` is set, and the output of `render` otherwise.
    pub(super) fn print<T: DeserializeOwned>(
        &self,
        host: &HostArguments,
        render: impl FnOnce(T) -> String,
    ) -> Result<(), CliError> {
        let text = if host.json { format!("{}\n", String::from_utf8_lossy(&self.body)) } else { render(self.json()?) };
        Ok(print(&text)?)
    }

    /// Narrows the response to one field of its body.
    pub(super) fn field(&self, name: &str) -> Result<Self, CliError> {
        let fields: BTreeMap<String, Box<RawValue>> = self.json()?;
        let field = fields.get(name).ok_or_else(|| CliError::Failed(format!("the response has no `{name}`")))?;
        Ok(Self { body: field.get().to_owned().into() })
    }

    /// Adds the body of another response as the field `name`. Numbers and strings stay exactly as they were sent.
    pub(super) fn with_field(&self, name: &str, value: &Self) -> Result<Self, CliError> {
        let mut fields: BTreeMap<String, Box<RawValue>> = self.json()?;
        fields.insert(name.to_owned(), value.json()?);
        Ok(Self { body: serde_json::to_vec(&fields).map_err(anyhow::Error::from)?.into() })
    }

    /// Deserializes the body as JSON.
    ///
    /// A flow in JavaScript can produce a string with half of a surrogate pair, which JSON allows but a Rust string
    /// cannot hold. Such halves are replaced only if parsing fails, so that a `T` which keeps raw JSON gets them
    /// unchanged.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, CliError> {
        serde_json::from_slice(&self.body)
            .or_else(|_| serde_json::from_slice(&forebay_core::json::well_formed(&self.body)))
            .map_err(|error| CliError::Failed(format!("failed to parse the response: {error}")))
    }
}

/// Converts an API error response to a [`CliError`].
pub(super) fn api_error(status: StatusCode, body: &[u8]) -> CliError {
    let text = match serde_json::from_slice::<ErrorBody>(body) {
        Ok(response) if response.error.code == "unprocessable" => return CliError::Usage(response.error.message),
        // These are the answers of intake, which is easily mistaken for the admin API.
        Ok(response) if matches!(&*response.error.code, "no_route" | "method_not_allowed") => {
            let message = response.error.message;
            return CliError::Failed(format!("{message} Check that {ADMIN_URL} names the host's admin listener."));
        }
        Ok(response) => response.error.message,
        Err(_) => format!("the host returned {status}"),
    };
    match status {
        StatusCode::BAD_REQUEST => CliError::Usage(text),
        StatusCode::NOT_FOUND => CliError::NotFound(text),
        StatusCode::CONFLICT => CliError::Conflict(text),
        StatusCode::UNAUTHORIZED => CliError::Failed(format!(
            "{text} (the CLI reads it from {TOKEN_ENV_VAR}; a generated one is in the data directory's admin.token)"
        )),
        _ => CliError::Failed(text),
    }
}

/// Formats an error with its source chain, which reqwest's own message omits.
fn with_sources(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loopback_address_can_have_a_local_token() {
        let find = |url: &str| local_listener(&url.parse().unwrap()).map(|address| address.to_string());
        assert_eq!(find("http://127.0.0.1:8081").as_deref(), Some("127.0.0.1:8081"));
        assert_eq!(find("https://[::1]").as_deref(), Some("[::1]:443"));
        for url in ["http://10.0.0.1:8081", "http://0.0.0.0:8081", "http://127.0.0.1.example:8081"] {
            assert_eq!(find(url), None, "{url}");
        }
    }

    #[test]
    fn ca_file_may_have_byte_order_marks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let pem = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap().cert.pem();
        std::fs::write(file.path(), format!("\u{feff}{pem}{pem}\u{feff}{pem}")).unwrap();
        assert_eq!(read_ca_file(file.path()).ok().map(|certificates| certificates.len()), Some(3));
    }

    #[test]
    fn recognizes_local_hosts() {
        for host in ["localhost", "127.0.0.2", "[::1]", "0.0.0.0"] {
            assert!(is_local(host), "{host}");
        }
        for host in ["localhost.example", "10.0.0.1", "[2001:db8::1]"] {
            assert!(!is_local(host), "{host}");
        }
    }
}
