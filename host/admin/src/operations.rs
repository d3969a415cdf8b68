//! Builder for API operations. The router and the OpenAPI document are generated from the same [`Operation`] values, so
//! they cannot diverge.

use std::borrow::Cow;

use axum::handler::Handler;
use axum::routing::{MethodFilter, MethodRouter, on};
use serde_json::{Value, json};
use strum::IntoStaticStr;
use utoipa::openapi::{RefOr, Schema};
use utoipa::{PartialSchema, ToSchema};

use super::AdminDeps;
use super::error_codes::Code;
use super::scope::{Role, Scope};
use super::wire::List;

/// An HTTP method and path, with its handler and OpenAPI metadata.
pub(super) struct Operation {
    pub(super) method: Method,
    pub(super) path: &'static str,
    pub(super) handler: MethodRouter<AdminDeps>,
    /// The OpenAPI `operationId`.
    pub(super) id: &'static str,
    /// One-line summary in the third person, without a trailing period.
    pub(super) summary: &'static str,
    /// Optional longer description.
    pub(super) description: Option<&'static str>,
    pub(super) parameters: Vec<Parameter>,
    pub(super) body: Option<Content>,
    pub(super) responses: Vec<ResponseSpec>,
    /// Error codes in addition to those common to all operations.
    pub(super) errors: Vec<Code>,
    /// Whether the operation is accessible without a token.
    pub(super) is_public: bool,
    /// Role that a token needs, or `None` if any token will do.
    pub(super) role: Option<Role>,
    pub(super) scope: Scope,
    /// Body fields and query parameters whose values the audit log records, or `None` if calls are not audited.
    pub(super) audit: Option<&'static [&'static str]>,
}

/// HTTP methods used by the API.
#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Method {
    Get,
    Post,
    Put,
    Patch,
    Delete,
}

impl Method {
    /// Returns the lowercase name used in OpenAPI.
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A request parameter. It is a path parameter if the path contains `{name}`, and a query parameter otherwise.
pub(super) struct Parameter {
    pub(super) name: &'static str,
    pub(super) description: &'static str,
    pub(super) schema: Value,
    pub(super) required: bool,
}

/// Content of a request or response body.
#[derive(Clone, Copy)]
pub(super) enum Content {
    /// JSON that conforms to `schema`. The body is optional unless `required` is set.
    Json { schema: JsonContent, required: bool },
    /// The given content type, without a schema.
    Other(&'static str),
}

/// Type-erased schema of a JSON body.
#[derive(Clone, Copy)]
pub(super) struct JsonContent {
    /// Returns the component name. `None` for an inline schema.
    pub(super) name: Option<fn() -> Cow<'static, str>>,
    pub(super) schema: fn() -> Value,
    /// Collects the component schemas that this schema references.
    pub(super) components: fn(&mut Vec<(String, RefOr<Schema>)>),
}

impl JsonContent {
    /// Describes a body of type `T`.
    pub(super) fn of<T: ToSchema>() -> Self {
        Self { name: Some(T::name), schema: || json!(T::schema()), components: T::schemas }
    }

    /// Describes a paginated list of `T`.
    fn page_of<T: ToSchema>() -> Self {
        let components = |components: &mut Vec<(String, RefOr<Schema>)>| {
            T::schemas(components);
            components.push((T::name().into_owned(), T::schema()));
        };
        Self { name: None, schema: || json!(List::<T>::schema()), components }
    }
}

/// A documented response other than an error body.
pub(super) struct ResponseSpec {
    pub(super) status: u16,
    pub(super) description: &'static str,
    pub(super) content: Content,
}

macro_rules! methods {
    ($($name:ident = $method:ident, $filter:ident;)*) => {
        $(
            #[doc = concat!("Creates a `", stringify!($filter), "` operation.")]
            pub(super) fn $name<H, T>(path: &'static str, id: &'static str, handler: H) -> Operation
            where
                H: Handler<T, AdminDeps>,
                T: 'static,
            {
                Operation::new(Method::$method, path, id, on(MethodFilter::$filter, handler))
            }
        )*
    };
}

methods! {
    get = Get, GET;
    post = Post, POST;
    put = Put, PUT;
    patch = Patch, PATCH;
    delete = Delete, DELETE;
}

impl Operation {
    fn new(method: Method, path: &'static str, id: &'static str, handler: MethodRouter<AdminDeps>) -> Self {
        Self {
            method,
            path,
            handler,
            id,
            summary: "",
            description: None,
            parameters: Vec::new(),
            body: None,
            responses: Vec::new(),
            errors: Vec::new(),
            is_public: false,
            role: Some(Role::Admin),
            scope: Scope::Host,
            audit: if method == Method::Get { None } else { Some(&[]) },
        }
    }

    /// Sets the summary.
    pub(super) fn summary(self, summary: &'static str) -> Self {
        Self { summary, ..self }
    }

    /// Sets the longer description.
    pub(super) fn description(self, description: &'static str) -> Self {
        Self { description: Some(description), ..self }
    }

    /// Adds a path parameter.
    pub(super) fn path_param(self, name: &'static str, description: &'static str, schema: Value) -> Self {
        self.required_param(name, description, schema)
    }

    /// Adds a required query parameter.
    pub(super) fn required_param(mut self, name: &'static str, description: &'static str, schema: Value) -> Self {
        self.parameters.push(Parameter { name, description, schema, required: true });
        self
    }

    /// Adds a query parameter.
    pub(super) fn query_param(mut self, name: &'static str, description: &'static str, schema: Value) -> Self {
        self.parameters.push(Parameter { name, description, schema, required: false });
        self
    }

    /// Adds the `after` and `limit` pagination parameters.
    pub(super) fn paginated(self, after: Value) -> Self {
        use super::parameters::{PAGE_ROWS_DEFAULT, PAGE_ROWS_MAX};
        let limit = json!({"type": "integer", "minimum": 1, "maximum": PAGE_ROWS_MAX, "default": PAGE_ROWS_DEFAULT});
        self.query_param("after", "Pagination cursor: the `next` value of the previous page.", after).query_param(
            "limit",
            "Maximum number of items. A short or empty page is not necessarily the last.",
            limit,
        )
    }

    /// Declares a required JSON request body.
    pub(super) fn json_body<T: ToSchema>(self) -> Self {
        Self { body: Some(Content::Json { schema: JsonContent::of::<T>(), required: true }), ..self }
    }

    /// Declares a required JSON request body whose schema is not derived from a wire type.
    pub(super) fn json_body_with_schema(self, schema: fn() -> Value) -> Self {
        let schema = JsonContent { name: None, schema, components: |_| () };
        Self { body: Some(Content::Json { schema, required: true }), ..self }
    }

    /// Declares an optional JSON request body.
    pub(super) fn optional_json_body<T: ToSchema>(self) -> Self {
        Self { body: Some(Content::Json { schema: JsonContent::of::<T>(), required: false }), ..self }
    }

    /// Declares a required binary request body.
    pub(super) fn binary_body(self) -> Self {
        Self { body: Some(Content::Other("application/octet-stream")), ..self }
    }

    /// Adds a `200` JSON response.
    pub(super) fn response<T: ToSchema>(self, description: &'static str) -> Self {
        self.response_with_status::<T>(200, description)
    }

    /// Adds a `200` response with a paginated list of `T`.
    pub(super) fn page_response<T: ToSchema>(mut self, description: &'static str) -> Self {
        let content = Content::Json { schema: JsonContent::page_of::<T>(), required: true };
        self.responses.push(ResponseSpec { status: 200, description, content });
        self
    }

    /// Adds a JSON response with the given status.
    pub(super) fn response_with_status<T: ToSchema>(mut self, status: u16, description: &'static str) -> Self {
        let content = Content::Json { schema: JsonContent::of::<T>(), required: true };
        self.responses.push(ResponseSpec { status, description, content });
        self
    }

    /// Adds a `200` response with the given content type and no schema.
    pub(super) fn raw_response(mut self, content_type: &'static str, description: &'static str) -> Self {
        self.responses.push(ResponseSpec { status: 200, description, content: Content::Other(content_type) });
        self
    }

    /// Adds possible error codes.
    pub(super) fn errors(mut self, codes: &[Code]) -> Self {
        self.errors.extend_from_slice(codes);
        self
    }

    /// Declares who may call the operation. By default, only an admin of all tenants may.
    pub(super) fn requires(self, role: Role, scope: Scope) -> Self {
        Self { role: Some(role), scope, ..self }
    }

    /// Allows every valid token. The response must reveal nothing about the host or other callers.
    pub(super) fn any_token(self) -> Self {
        Self { role: None, scope: Scope::Handler, ..self }
    }

    /// Records the values of these body fields and query parameters in the audit log. They must not hold secrets.
    pub(super) fn audit_values(self, names: &'static [&'static str]) -> Self {
        Self { audit: Some(names), ..self }
    }

    /// Exempts an operation from the audit log, because it changes nothing or is called once per message.
    pub(super) fn unaudited(self) -> Self {
        Self { audit: None, ..self }
    }

    /// Documents the operation as requiring no token.
    pub(super) fn public(self) -> Self {
        Self { is_public: true, ..self.any_token() }
    }
}
