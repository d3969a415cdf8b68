//! The declaration of an API operation, from which its route, its access checks and its documentation are generated.
//!
//! The parameters, the request body and the response are read from the handler's signature (see [`Describe`]). The
//! builder methods declare the rest. Write summaries in the third person ("Lists", "Returns", "Pauses"), and keep
//! descriptions to one or two sentences.
//!
//! An *operator* administers the host. A token has roles, and is valid either for all tenants or for one.
//!
//! An end-to-end test compares all parameters and body fields with `tests/e2e/tenancy/access/options.txt`, so nobody
//! can add one without deciding on its role.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use forebay_core::model::redact::quotable;
use futures_util::future::BoxFuture;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa::openapi::path::{Parameter, ParameterIn};
use utoipa::openapi::{RefOr, Schema};

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes::{self, Code};
use crate::scope::{Caller, Role, Scope};
use crate::tenant_rights;

/// Maximum size of a request body, except for pack uploads and sends.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 * 1_024;
/// The same for an operation whose body can contain a payload.
pub(crate) const PAYLOAD_REQUEST_BYTES_MAX: usize = 256 * 1_024;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP method and path, with its handler and everything that is enforced or documented about it.
pub(crate) struct Operation {
    pub(crate) method: Method,
    pub(crate) path: &'static str,
    pub(crate) handler: MethodRouter<AdminDeps>,
    /// The OpenAPI `operationId`, which also names the operation in the audit log.
    pub(crate) id: &'static str,
    /// The OpenAPI tag, which is the same for all operations of a module of handlers.
    pub(crate) tag: &'static str,
    /// One line, without a trailing period.
    pub(crate) summary: &'static str,
    pub(crate) description: Option<&'static str>,
    pub(crate) parameters: Vec<Parameter>,
    pub(crate) body: Option<Content>,
    /// Maximum size of a JSON body.
    pub(crate) body_bytes_max: usize,
    /// The responses other than errors.
    pub(crate) responses: Vec<(StatusCode, Content)>,
    /// Error codes in addition to those common to all operations.
    pub(crate) errors: Vec<Code>,
    /// Error codes with which a batch operation skips an ID.
    pub(crate) skips: &'static [Code],
    pub(crate) class: Class,
    /// Role that a token needs, or `None` if any token will do.
    pub(crate) role: Option<Role>,
    pub(crate) scope: Scope,
    /// A second role that also suffices. `send` does so only for the runs that `run_access` names, and
    /// `connect` only for what belongs to a connection.
    pub(crate) limited_role: Option<Role>,
    /// The options that need more rights than the operation itself.
    pub(crate) options: Vec<RestrictedOption>,
    /// Whether the request waits for the end of its run for `wait_ms`, before the handler is called.
    pub(crate) waits: bool,
    /// Whether it needs only the right to read its row, whatever its method.
    pub(crate) only_reads: bool,
    pub(crate) timeout: Duration,
    /// Whether the handler loads whole bodies, journals or all lanes.
    pub(crate) is_large: bool,
    /// Body fields and query parameters whose values the audit log records, or `None` if calls are not audited.
    pub(crate) audit: Option<&'static [&'static str]>,
    /// Whether the body can hold secrets.
    pub(crate) has_secrets: bool,
}

/// A query parameter or body field that only some of an operation's callers may set.
pub(crate) struct RestrictedOption {
    pub(crate) name: &'static str,
    pub(crate) role: Role,
    pub(crate) scope: Scope,
}

impl RestrictedOption {
    pub(crate) fn allows(&self, caller: &Caller) -> bool {
        caller.check(Some(self.role), self.scope).is_ok()
    }

    /// Says what the option needs, without a trailing period.
    pub(crate) fn requirement(&self) -> String {
        let tenants = if self.scope == Scope::Host { " for all tenants" } else { "" };
        format!("`{}` requires the role `{}`{tenants}", self.name, self.role)
    }
}

/// Who typically makes a request. Each class has its own limits, so that one cannot starve another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    /// Needs no token and has no concurrency limit, so it must be cheap.
    Public,
    /// An operator's request. This is the default.
    Operator,
    /// An application's change to one of its messages or runs. It is audited only if an operator makes it.
    Application,
    /// A message, flow or signal from an application. Its handler reads the body under the same limits on memory and
    /// concurrency as a webhook, which replace the API's limits. It too is audited only if an operator makes
    /// it.
    Send,
}

/// Content of a request or response body.
pub(crate) enum Content {
    /// JSON that conforms to `schema`, which may refer to `components`.
    Json { schema: Value, components: Vec<(String, RefOr<Schema>)> },
    /// Text of the given content type.
    Text(&'static str),
    /// Server-sent events. The JSON content is an object with the data of each event, by its name.
    Events(Box<Content>),
    /// A file.
    Binary,
}

impl Content {
    /// Returns JSON content whose schema refers to no components. The schema's `title` is its name in the document.
    pub(crate) fn inline(schema: Value) -> Self {
        Self::Json { schema, components: Vec::new() }
    }

    /// Returns `true` if an object anywhere in the schema has a field called `name`, or may have any.
    fn has_field(&self, name: &str) -> bool {
        fn declares(schema: &Value, name: &str) -> bool {
            let parts = schema.as_object().into_iter().flat_map(|keywords| keywords.values());
            let mut parts = parts.chain(schema.as_array().into_iter().flatten());
            let is_own = schema["properties"].get(name).is_some() || schema["additionalProperties"] == true;
            is_own || parts.any(|part| declares(part, name))
        }
        matches!(self, Self::Json { schema, components } if declares(&json!([schema, components]), name))
    }

    fn is_object_without_required_fields(&self) -> bool {
        let Self::Json { schema, components } = self else { return false };
        let named = components.iter().find(|(name, _)| schema["$ref"] == format!("#/components/schemas/{name}"));
        let schema = named.map_or_else(|| schema.clone(), |(_, schema)| json!(schema));
        schema["type"] == "object" && schema["required"].is_null()
    }

    /// Returns a JSON object whose fields the document does not list.
    pub(crate) fn any_object(name: &str, description: &str) -> Self {
        Self::inline(json!({"title": name, "description": description, "type": "object", "additionalProperties": true}))
    }
}

/// A type that is sent as JSON. Implement it by hand only if `ToSchema` cannot express the schema.
pub(crate) trait JsonContent {
    fn content() -> Content;
}

impl<T: ToSchema> JsonContent for T {
    fn content() -> Content {
        let mut components = vec![(T::name().into_owned(), T::schema())];
        T::schemas(&mut components);
        Content::Json { schema: json!({"$ref": format!("#/components/schemas/{}", T::name())}), components }
    }
}

/// A handler's argument or return type, which adds what it reads or responds with to the operation.
pub(crate) trait Describe {
    fn describe(_operation: &mut Operation) {}
}

/// A handler whose arguments and return type all implement [`Describe`].
pub(crate) trait Signature<Arguments> {
    fn describe(operation: &mut Operation);
}

macro_rules! signatures {
    ($(($($argument:ident)*))*) => {$(
        impl<Function, Reply, $($argument: Describe),*> Signature<($($argument,)*)> for Function
        where
            Function: FnOnce($($argument),*) -> Reply,
            Reply: Future<Output: Describe>,
        {
            fn describe(operation: &mut Operation) {
                $($argument::describe(operation);)*
                <Reply::Output as Describe>::describe(operation);
            }
        }
    )*};
}

signatures!(() (A) (A B) (A B C) (A B C D) (A B C D E) (A B C D E F) (A B C D E F G));

type BoxedHandler = Arc<dyn Fn(Request, AdminDeps) -> BoxFuture<'static, Response> + Send + Sync>;

/// Hides the handler's type. Otherwise axum's services and layers are compiled again for each of them.
fn erase<H: Handler<T, AdminDeps>, T: 'static>(handler: H) -> BoxedHandler {
    Arc::new(move |request, deps| Box::pin(handler.clone().call(request, deps)))
}

fn route(method: MethodFilter, handler: BoxedHandler) -> MethodRouter<AdminDeps> {
    on(method, move |State(deps): State<AdminDeps>, request: Request| handler(request, deps))
}

macro_rules! methods {
    ($($name:ident = $method:ident;)*) => {$(
        #[doc = concat!("Declares a `", stringify!($method), "` operation.")]
        pub(crate) fn $name<H, T: 'static, Arguments>(path: &'static str, id: &'static str, handler: H) -> Operation
        where
            H: Handler<T, AdminDeps> + Signature<Arguments>,
        {
            let mut operation = Operation::new(Method::$method, path, id, route(MethodFilter::$method, erase(handler)));
            H::describe(&mut operation);
            operation
        }
    )*};
}

methods! {
    get = GET;
    post = POST;
    put = PUT;
    patch = PATCH;
    delete = DELETE;
}

impl Operation {
    fn new(method: Method, path: &'static str, id: &'static str, handler: MethodRouter<AdminDeps>) -> Self {
        let is_change = method != Method::GET;
        Self {
            method,
            path,
            handler,
            id,
            tag: "",
            summary: "",
            description: None,
            parameters: Vec::new(),
            body: None,
            body_bytes_max: REQUEST_BYTES_MAX,
            responses: Vec::new(),
            errors: if is_change { error_codes::WRITE_ERRORS.to_vec() } else { Vec::new() },
            skips: &[],
            class: Class::Operator,
            role: Some(Role::Admin),
            scope: Scope::Host,
            limited_role: None,
            options: Vec::new(),
            waits: false,
            only_reads: !is_change,
            timeout: DEFAULT_TIMEOUT,
            is_large: false,
            audit: is_change.then_some(&[]),
            has_secrets: false,
        }
    }

    pub(crate) fn summary(self, summary: &'static str) -> Self {
        Self { summary, ..self }
    }

    pub(crate) fn description(self, description: &'static str) -> Self {
        Self { description: Some(description), ..self }
    }

    /// Documents a request body that the handler reads by itself.
    pub(crate) fn body(self, content: Content) -> Self {
        Self { body: Some(content), ..self }
    }

    /// Allows a larger JSON body, because it can contain a payload.
    pub(crate) fn takes_payload(self) -> Self {
        Self { body_bytes_max: PAYLOAD_REQUEST_BYTES_MAX, ..self }
    }

    /// Documents a response of a handler that returns an untyped `Response`.
    pub(crate) fn response(mut self, status: StatusCode, content: Content) -> Self {
        self.responses.push((status, content));
        self
    }

    /// Documents error codes that neither the method nor the handler's signature implies.
    pub(crate) fn errors(mut self, codes: &[Code]) -> Self {
        self.errors.extend_from_slice(codes);
        self
    }

    pub(crate) fn skips(self, skips: &'static [Code]) -> Self {
        Self { skips, ..self }
    }

    /// Declares who may call the operation. By default, only an admin of all tenants may.
    ///
    /// A tenant's token is refused unless [`tenant_rights`] lists the operation too.
    pub(crate) fn requires(self, role: Role, scope: Scope) -> Self {
        Self { role: Some(role), scope, ..self }
    }

    /// Declares who may set the query parameter or body field `name` to anything but `false` or null.
    ///
    /// A handler of [`Class::Send`] reads its own body, and so must check its fields itself.
    pub(crate) fn option(mut self, name: &'static str, role: Role, scope: Scope) -> Self {
        self.options.push(RestrictedOption { name, role, scope });
        self
    }

    /// Also allows `role`, which neither includes the required one nor is included in it.
    pub(crate) fn admits(self, role: Role) -> Self {
        Self { limited_role: Some(role), ..self }
    }

    /// Also allows the role `send`, for the runs that `run_access` names. An application can then follow and cancel its
    /// own work without seeing the webhooks. The handler of a list must leave out the other runs.
    pub(crate) fn admits_starters(self) -> Self {
        Self { limited_role: Some(Role::Send), ..self }
    }

    /// Also allows the role `connect`. The handler must show such a caller only connections and offered schedules.
    pub(crate) fn admits_connectors(self) -> Self {
        Self { limited_role: Some(Role::Connect), ..self }
    }

    /// Makes the request wait for the end of the run `{id}`, outside the API's limits. The handler must take
    /// [`WaitTime`](crate::extract::WaitTime).
    pub(crate) fn waits(self) -> Self {
        Self { waits: true, ..self }
    }

    /// Declares that a `POST` needs only the right to read its row.
    pub(crate) fn only_reads(self) -> Self {
        Self { only_reads: true, ..self }
    }

    /// Allows every valid token. The response must reveal nothing about the host or other callers.
    pub(crate) fn any_token(self) -> Self {
        Self { role: None, scope: Scope::Handler, ..self }
    }

    /// Allows requests without a token.
    pub(crate) fn public(self) -> Self {
        self.any_token().class(Class::Public)
    }

    pub(crate) fn class(self, class: Class) -> Self {
        Self { class, ..self }
    }

    pub(crate) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Declares that the handler loads whole bodies, journals or all Destination Lanes. Tenants share a few threads for
    /// such handlers, so it must not wait for anything that a tenant controls.
    pub(crate) fn large(self) -> Self {
        Self { is_large: true, ..self }
    }

    /// Records the values of these body fields and query parameters in the audit log. They must not hold secrets.
    ///
    /// A `GET` is audited only if it declares this, which it must if it returns payloads.
    pub(crate) fn audit_values(self, names: &'static [&'static str]) -> Self {
        Self { audit: Some(names), ..self }
    }

    /// Declares that the body can hold secrets. One may be in the wrong place, so the audit log records no text from
    /// the body unless the handler accepts it.
    pub(crate) fn carries_secrets(self) -> Self {
        Self { has_secrets: true, ..self }
    }

    /// Exempts an operation from the audit log, because it is called once per message.
    pub(crate) fn unaudited(self) -> Self {
        Self { audit: None, ..self }
    }

    /// Fails if `caller` may not use the operation, whatever its arguments.
    pub(crate) fn check(&self, caller: &Caller) -> Result<(), ApiError> {
        // Whatever its declared scope, an operation that `tenant_rights` does not list needs a token for all tenants.
        let scope = if self.admits_tenants() { self.scope } else { Scope::Host };
        match (self.role, self.limited_role) {
            (_, Some(limited)) if caller.has_role(limited) => caller.check(None, scope),
            (Some(role), Some(limited)) if !caller.has_role(role) => Err(caller.missing_role(&[role, limited], scope)),
            (role, _) => caller.check(role, scope),
        }
    }

    /// Like [`Self::check`], but a refusal also names what the request's options need, since the operation's own role
    /// would not be enough for those.
    pub(crate) fn check_request(&self, caller: &Caller, query: &str, json: &[u8]) -> Result<(), ApiError> {
        let Err(refusal) = self.check(caller) else { return Ok(()) };
        match self.unmet_requirements(caller, query, json) {
            Ok(Some(requirements)) => Err(ApiError::Forbidden(format!("{refusal}, and {requirements}"))),
            Ok(None) | Err(_) => Err(refusal),
        }
    }

    /// Returns `true` if a tenant's token may call the operation, given its role.
    pub(crate) fn admits_tenants(&self) -> bool {
        self.class == Class::Public || tenant_rights::allows_operation(self.id)
    }

    /// Fails if the query or the JSON body sets an option that `caller` may not use.
    pub(crate) fn check_options(&self, caller: &Caller, query: &str, json: &[u8]) -> Result<(), ApiError> {
        if let Some(requirements) = self.unmet_requirements(caller, query, json)? {
            return Err(ApiError::Forbidden(requirements));
        }
        if caller.tenant.is_none() {
            return Ok(());
        }
        let Some(name) = tenant_rights::unlisted_option(self.id, query, json)? else { return Ok(()) };
        if self.has_query_parameter(&name) || self.body.as_ref().is_some_and(|body| body.has_field(&name)) {
            caller.require_host(&format!("set `{}`", quotable(&name)))
        } else {
            // This is a mistake, which no other token would avoid.
            Err(ApiError::Invalid(format!("unknown field or parameter `{}`", quotable(&name))))
        }
    }

    /// Says what `caller` lacks for each of the restricted options that a request sets, if anything.
    fn unmet_requirements(&self, caller: &Caller, query: &str, json: &[u8]) -> Result<Option<String>, ApiError> {
        let mut unmet = Vec::new();
        for option in self.options.iter().filter(|option| !option.allows(caller)) {
            let is_set = if self.has_query_parameter(option.name) {
                form_urlencoded::parse(query.as_bytes()).any(|(name, value)| name == option.name && value != "false")
            } else {
                let body: Value =
                    serde_json::from_slice(json).map_err(|error| ApiError::malformed_body(json, error))?;
                !matches!(body[option.name], Value::Null | Value::Bool(false))
            };
            if is_set {
                unmet.push(option.requirement());
            }
        }
        Ok((!unmet.is_empty()).then(|| unmet.join(", and ")))
    }

    /// Returns the request body and the responses other than errors.
    pub(crate) fn contents(&self) -> impl Iterator<Item = &Content> {
        self.body.iter().chain(self.responses.iter().map(|(_, content)| match content {
            Content::Events(events) => &**events,
            content => content,
        }))
    }

    pub(crate) fn has_query_parameter(&self, name: &str) -> bool {
        self.parameters.iter().any(|known| known.name == name && known.parameter_in == ParameterIn::Query)
    }

    /// Returns `true` if a request may leave out its body, which then means `{}`. A `PUT` or a `PATCH` without one is a
    /// mistake, and could reset what is stored.
    pub(crate) fn has_optional_body(&self) -> bool {
        self.method == Method::POST && self.body.as_ref().is_some_and(Content::is_object_without_required_fields)
    }
}
