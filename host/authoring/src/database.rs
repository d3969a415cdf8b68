//! Connects `forebay dev` and `forebay pack test` to a database that a pack's author names with `--destination`.
//!
//! A pack declares named SQL statements in its manifest, and a flow calls one as a step. In tests, `TestDatabase` runs
//! those calls on the real database. If a statement has a business key, the driver uses a receipt to make it take
//! effect only once.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use forebay_core::model::connection::ConnectionId;
use forebay_core::model::destination::DEFAULT_DEADLINE;
use forebay_core::model::header::Header;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::pack::Manifest;
use forebay_core::model::step::{StepError, StepErrorKind, StepRequest, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::outbound::SsrfGuard;
use forebay_sql::destination::{
    Account, Call, CallError, Executed, Family, Mode, ReceiptTerms, ServerAddress, Session, Statement,
};
use http::Method;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::time::timeout_at;

/// For how long the receipts of a test's calls are kept.
const RECEIPT_LIFETIME: Duration = Duration::from_secs(3_600);

/// The URL of a database, with its login taken out. A host keeps the two apart.
pub struct DatabaseLogin {
    /// The URL without a user or a password.
    pub url: String,
    /// The user, which may be empty.
    pub user: String,
    /// The password, which may be empty.
    pub password: String,
}

impl DatabaseLogin {
    /// Splits a `postgres` or `mysql` URL. Returns `None` for any other.
    pub fn parse(url: &str) -> Option<Self> {
        Family::of_url(url)?;
        let (scheme, rest) = url.split_once("://")?;
        let (login, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Some(Self { url: format!("{scheme}://{location}"), user: decode(user), password: decode(password) })
    }
}

/// A database on which the tests of a pack run its statements, with the host's own driver.
pub(crate) struct TestDatabase {
    pub(crate) name: DestinationName,
    address: ServerAddress,
    statements: BTreeMap<String, Statement>,
    bytes_max: usize,
    /// The connection, while no call is using it.
    idle: Mutex<Option<Session>>,
}

/// The made-up creation time of one test's tenant.
///
/// Receipts distinguish tenants of the same name by their creation time. All tests use the same tenant name and IDs, so
/// a random time keeps the business keys of earlier tests from counting as used.
pub(crate) struct Incarnation(Timestamp);

impl Incarnation {
    pub(crate) fn new() -> Self {
        let [a, b, c, d, e, ..] = Env::system().id_entropy();
        Self(Timestamp::from_millis(i64::from_be_bytes([0, 0, 0, a, b, c, d, e])))
    }
}

impl TestDatabase {
    /// Logs in, and has the database prepare the statements that `manifest` has for `name`, as an activation would.
    pub(crate) async fn open(manifest: &Manifest, name: &str, url: &str) -> anyhow::Result<Self> {
        let mut databases = manifest.destinations.iter().filter(|declared| !declared.statements.is_empty());
        let declared = databases.find(|declared| declared.name.as_str() == name);
        let declared = declared.with_context(|| format!("pack.toml has no `[statements.{name}.NAME]`"))?;
        let (family, DatabaseLogin { url, user, password }) = Family::of_url(url)
            .zip(DatabaseLogin::parse(url))
            .context("the URL must begin with postgres:// or mysql://")?;
        let address = ServerAddress::parse(&url, Some(&Account { user, password })).context("the URL is invalid")?;
        let mut session = connect(&address).await?;
        let mut statements = BTreeMap::new();
        for (name, definition) in &declared.statements {
            let statement = Statement::parse(name, definition, family);
            let statement = statement.map_err(|error| anyhow!("statement `{name}` {error}"))?;
            match timeout_at(env::deadline(DEFAULT_DEADLINE), session.check(&statement)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => bail!("statement `{name}`: {error}"),
                Err(_elapsed) => bail!("statement `{name}`: the database does not answer"),
            }
            statements.insert(name.clone(), statement);
        }
        let name = declared.name.clone();
        let bytes_max = manifest.limits.response_bytes as usize;
        Ok(Self { name, address, statements, bytes_max, idle: Mutex::new(Some(session)) })
    }

    /// Runs the statement that a step calls. Where a real host would wait or retry, the step fails at once.
    pub(crate) async fn call(
        &self,
        tenant: &TenantName,
        connection: Option<&ConnectionId>,
        incarnation: &Incarnation,
        request: &StepRequest,
    ) -> StepOutcome {
        let timeout = request.options.timeout.unwrap_or(DEFAULT_DEADLINE);
        // The call of a statement has the form of an HTTP request: the path is its name, and `GET` marks a read. A
        // refusal by the database likewise becomes a response with an error status.
        let name = request.path.trim_start_matches('/');
        let executed =
            timeout_at(env::deadline(timeout), self.execute(name, tenant, connection, incarnation, request, timeout));
        let failed = |kind, reason: String| StepError { kind, message: format!("statement `{name}`: {reason}") };
        let (status, body) = match executed.await {
            Ok(Ok(result)) => (200, result),
            Ok(Err(CallError::Refused(refusal))) => refusal.to_response(name),
            Ok(Err(error @ CallError::TooLarge)) => return Err(failed(StepErrorKind::TooLarge, error.to_string())),
            Ok(Err(error)) => return Err(failed(StepErrorKind::Failed, error.to_string())),
            Err(_elapsed) => return Err(failed(StepErrorKind::Failed, "the database does not answer".to_owned())),
        };
        let content_type = Header { name: "content-type".to_owned(), value: "application/json".into() };
        Ok(StepResponse::new(status, vec![content_type], body))
    }

    async fn execute(
        &self,
        name: &str,
        tenant: &TenantName,
        connection: Option<&ConnectionId>,
        incarnation: &Incarnation,
        request: &StepRequest,
        timeout: Duration,
    ) -> Result<String, CallError> {
        let Some(statement) = self.statements.get(name) else {
            return Err(CallError::Misconfigured("pack.toml does not define it".to_owned()));
        };
        let idle = self.idle.lock().take();
        let mut session = match idle {
            Some(session) => session,
            None => connect(&self.address).await.map_err(|error| CallError::Misconfigured(error.to_string()))?,
        };
        let env = Env::system();
        let key = data_encoding::HEXLOWER.encode(&env.id_entropy());
        // Only a business key needs receipts here, because no call is repeated.
        let mode = if request.method == Method::GET {
            Mode::Read
        } else if statement.has_key() {
            Mode::ExactlyOnce(ReceiptTerms {
                key: &key,
                expire_at: env.now() + RECEIPT_LIFETIME,
                destination: &self.name,
                other_names: &[],
                tenant_created_at: Some(incarnation.0),
                // Otherwise the driver would refuse the call if the database has no receipts yet.
                is_first_use: true,
                format_0_until: None,
            })
        } else {
            Mode::AtLeastOnce
        };
        let call =
            Call { statement, tenant, connection, body: &request.body, mode, bytes_max: self.bytes_max, timeout };
        let result = match session.execute(&call).await {
            Ok(Executed::Done(result)) => Ok(result),
            // The driver leaves the commit of a write to its caller.
            Ok(Executed::Uncommitted(write)) => session.commit(write).await,
            Err(error) => Err(error),
        };
        // A session that cannot take another call is dropped, and the next call connects again.
        if session.is_idle() {
            *self.idle.lock() = Some(session);
        }
        result
    }
}

async fn connect(address: &ServerAddress) -> anyhow::Result<Session> {
    // The author has named this server, so it may be in any network.
    let guard = SsrfGuard::new(&["0.0.0.0/0".to_owned(), "::/0".to_owned()], &[]).map_err(anyhow::Error::msg)?;
    address.connect(&guard).await.map_err(|error| anyhow!("cannot connect: {}", error.explain()))
}
