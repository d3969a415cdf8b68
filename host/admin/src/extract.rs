//! The axum extractors and return types of handlers.
//!
//! They replace axum's own for two reasons. A malformed value is rejected with an [`ApiError`] that names it. And each
//! type implements [`Describe`], so that a handler's signature determines the parameters, the request body and the
//! response in the OpenAPI document.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{Extension, FromRequest, FromRequestParts, RawPathParams, Request, State};
use axum::response::{IntoResponse, Response};
use forebay_api::{self as api, convert_whole_floats};
use forebay_core::encoding;
use forebay_core::model::names::{ParseNameError, TenantName};
use forebay_core::model::redact::quotable;
use forebay_core::model::time::Timestamp;
use forebay_store::PageRequest;
use forebay_supervisor::UploadPermit;
use forebay_tenants::Listing;
use forebay_wasm::PACK_BYTES_MAX;
use http::request::Parts;
use http::{HeaderMap, StatusCode, Uri};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use utoipa::openapi::path::{ParameterBuilder, ParameterIn};
use utoipa::openapi::{ObjectBuilder, RefOr, Required, Schema, Type};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use crate::access::reauthenticate;
use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::operation::{Content, Describe, JsonContent, Operation, PAYLOAD_REQUEST_BYTES_MAX};
use crate::scope::Caller;

pub(crate) type Deps = State<AdminDeps>;
pub(crate) type Reply<T> = Result<Json<T>, ApiError>;

impl Describe for Deps {}
impl Describe for Caller {}
impl Describe for HeaderMap {}
impl Describe for Body {}
impl Describe for Response {}
impl<T> Describe for Extension<T> {}
impl<T> Describe for Option<Extension<T>> {}

impl<E, T: Describe> Describe for (Option<Extension<E>>, T) {
    fn describe(operation: &mut Operation) {
        T::describe(operation);
    }
}

impl<T: Describe> Describe for Result<T, ApiError> {
    fn describe(operation: &mut Operation) {
        T::describe(operation);
    }
}

impl<T: JsonContent> Describe for Json<T> {
    fn describe(operation: &mut Operation) {
        operation.responses.push((StatusCode::OK, T::content()));
    }
}

/// The path's placeholder number `INDEX`, counting from zero.
pub(crate) struct Path<T, const INDEX: usize = 0>(pub(crate) T);

impl<S: Send + Sync, T: FromStr<Err: Display>, const INDEX: usize> FromRequestParts<S> for Path<T, INDEX> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let values = RawPathParams::from_request_parts(parts, state).await.map_err(ApiError::invalid)?;
        let (_, text) = values.iter().nth(INDEX).expect("`describe` has found the placeholder");
        text.parse().map(Self).map_err(ApiError::invalid)
    }
}

impl<T: PartialSchema, const INDEX: usize> Describe for Path<T, INDEX> {
    fn describe(operation: &mut Operation) {
        // Splitting at the braces puts the names of the placeholders at the odd positions.
        let name = operation.path.split(['{', '}']).nth(2 * INDEX + 1).expect("the path has too few placeholders");
        let parameter = ParameterBuilder::new().name(name).parameter_in(ParameterIn::Path).required(Required::True);
        operation.parameters.push(parameter.schema(Some(T::schema())).build());
        operation.errors.push(codes::NOT_FOUND);
    }
}

/// A name in a path, for kinds of names that have rules beyond their syntax.
pub(crate) struct Name(pub(crate) String);

impl Name {
    /// Parses the name of a secret or credential, which is also rejected if it looks like the value itself.
    pub(crate) fn parse<T: FromStr<Err = ParseNameError>>(&self) -> Result<T, ApiError> {
        // All kinds of names have the syntax of a tenant's name. So if the text parses as one, it matches the schema,
        // and an error is a `422` instead of a `400`.
        let kind = if self.0.parse::<TenantName>().is_ok() { ApiError::Unprocessable } else { ApiError::Invalid };
        self.0.parse().map_err(|error: ParseNameError| kind(error.to_string()))
    }
}

impl FromStr for Name {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(Self(text.to_owned()))
    }
}

impl PartialSchema for Name {
    fn schema() -> RefOr<Schema> {
        TenantName::schema()
    }
}

/// The query parameters that `T` has fields for.
///
/// A handler may take several. `endpoint` rejects the parameters that none of them declares.
pub(crate) struct Query<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        let pairs = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
        serde_path_to_error::deserialize(serde_urlencoded::Deserializer::new(pairs)).map(Self).map_err(|error| {
            ApiError::Invalid(match error.path().iter().next() {
                Some(name) => format!("parameter `{name}`: {}", error.inner()),
                None => format!("malformed query: {}", error.inner()),
            })
        })
    }
}

impl<T: IntoParams> Describe for Query<T> {
    fn describe(operation: &mut Operation) {
        operation.parameters.extend(T::into_params(|| Some(ParameterIn::Query)));
    }
}

/// Rejects unknown and repeated query parameters.
pub(crate) fn check_query(uri: &Uri, is_known: impl Fn(&str) -> bool) -> Result<(), ApiError> {
    let mut seen = BTreeSet::new();
    for (name, _) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
        if !is_known(&name) {
            return Err(ApiError::Invalid(format!("unknown parameter `{}`", quotable(&name))));
        }
        if let Some(name) = seen.replace(name) {
            return Err(ApiError::Invalid(format!("duplicate parameter `{name}`")));
        }
    }
    Ok(())
}

/// An integer parameter from 1 to `MAX`.
pub(crate) struct Count<const DEFAULT: u32, const MAX: u32>(pub(crate) u32);

/// The size of a page or list.
pub(crate) type Limit = Count<100, 1_000>;

impl<const DEFAULT: u32, const MAX: u32> Default for Count<DEFAULT, MAX> {
    fn default() -> Self {
        Self(DEFAULT)
    }
}

impl<'de, const DEFAULT: u32, const MAX: u32> Deserialize<'de> for Count<DEFAULT, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let count = u32::deserialize(deserializer).ok().filter(|count| (1..=MAX).contains(count));
        count.map(Self).ok_or_else(|| D::Error::custom(format!("must be an integer from 1 to {MAX}")))
    }
}

impl<const DEFAULT: u32, const MAX: u32> PartialSchema for Count<DEFAULT, MAX> {
    fn schema() -> RefOr<Schema> {
        let integer = ObjectBuilder::new().schema_type(Type::Integer);
        integer.minimum(Some(1)).maximum(Some(MAX)).default(Some(DEFAULT.into())).into()
    }
}

impl<const DEFAULT: u32, const MAX: u32> ToSchema for Count<DEFAULT, MAX> {}

/// The `tenant` parameter of a list.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct TenantFilter {
    /// Filter by tenant.
    pub(crate) tenant: Option<TenantName>,
}

/// The `create_only` parameter of a request that creates or replaces something.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct CreateOnly {
    /// Fail with `conflict` instead of replacing one that exists.
    #[serde(default)]
    pub(crate) create_only: bool,
}

/// The `wait_ms` parameter of a request for a run.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct WaitTime {
    /// Wait up to this many milliseconds for the run to end. The response can come earlier, so check its `status`.
    #[param(maximum = 60000)]
    wait_ms: Option<u32>,
}

impl WaitTime {
    /// Returns the time to wait, or `None` if the request does not wait.
    pub(crate) fn duration(&self) -> Result<Option<Duration>, ApiError> {
        match self.wait_ms.unwrap_or(0) {
            0 => Ok(None),
            millis @ 1..=api::WAIT_MS_MAX => Ok(Some(Duration::from_millis(millis.into()))),
            _ => Err(ApiError::Invalid(format!(
                "parameter `wait_ms`: must be at most {}; to wait longer, repeat the request",
                api::WAIT_MS_MAX
            ))),
        }
    }
}

/// The `since` and `until` parameters of a search.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Period {
    /// Return items created at or after this time.
    since: Option<Timestamp>,
    /// Return items created before this time.
    until: Option<Timestamp>,
}

impl Period {
    /// Returns `since` and `until`, unless they are in the wrong order.
    pub(crate) fn bounds(self) -> Result<(Option<Timestamp>, Option<Timestamp>), ApiError> {
        match (self.since, self.until) {
            (Some(since), Some(until)) if since >= until => {
                Err(ApiError::Unprocessable("`since` must be earlier than `until`".to_owned()))
            }
            bounds => Ok(bounds),
        }
    }
}

/// The pagination parameters of a list whose cursor is an `Id`.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Page<Id: ToSchema> {
    /// Pagination cursor: the `next` value of the previous page.
    #[param(inline)]
    pub(crate) after: Option<Id>,
    /// Maximum number of items. A short or empty page is not necessarily the last.
    #[serde(default)]
    #[param(inline)]
    limit: Limit,
}

impl<Id: ToSchema> Page<Id> {
    /// Returns the number of items to pass to [`Self::cut`]. The extra one shows whether there is another page.
    pub(crate) fn lookahead(&self) -> usize {
        self.limit.0 as usize + 1
    }

    /// Truncates the `items` after the cursor to one page, and returns the cursor of the next page.
    pub(crate) fn cut<T>(&self, items: &mut Vec<T>, cursor: impl Fn(&T) -> String) -> Option<String> {
        let has_more = items.len() > self.limit.0 as usize;
        items.truncate(self.limit.0 as usize);
        if has_more { items.last().map(cursor) } else { None }
    }
}

impl Page<String> {
    /// Returns the range of resources to read, for cursors of the form `TENANT/NAME`. `TENANT` is empty for one that
    /// belongs to no tenant.
    pub(crate) fn listing(&self, tenant: Option<TenantName>) -> Result<Listing, ApiError> {
        let malformed = || ApiError::Unprocessable("`after` must be the `next` of the previous page".to_owned());
        let after =
            self.after.as_deref().map(|after| parse_resource_cursor(after).ok_or_else(malformed)).transpose()?;
        Ok(Listing { tenant, after, limit: self.lookahead() })
    }
}

fn parse_resource_cursor(cursor: &str) -> Option<(Option<TenantName>, String)> {
    let (tenant, name) = cursor.split_once('/')?;
    let tenant = if tenant.is_empty() { None } else { Some(tenant.parse().ok()?) };
    Some((tenant, name.to_owned()))
}

impl<Id: ToSchema> From<Page<Id>> for PageRequest<Id> {
    fn from(page: Page<Id>) -> Self {
        Self { after: page.after, limit: page.limit.0 }
    }
}

/// A request body that is a JSON object.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _state: &S) -> Result<Self, ApiError> {
        // The endpoint has applied the limit of the operation.
        let body = read_json(request.into_body(), PAYLOAD_REQUEST_BYTES_MAX).await?;
        // JSON Schema counts `5.0` as an integer and serde does not, so a failure is retried with such numbers
        // converted.
        parse_json(&body).map(Self).or_else(|error| {
            let mut value: Value = parse_json(&body)?;
            if convert_whole_floats(&mut value) {
                parse_json(value.to_string().as_bytes()).map(Self)
            } else {
                Err(error)
            }
        })
    }
}

impl<T: JsonContent> Describe for JsonBody<T> {
    fn describe(operation: &mut Operation) {
        operation.body = Some(T::content());
        operation.errors.push(codes::TOO_LARGE);
    }
}

/// Parses a JSON request body. An error names the key whose value is wrong, if that is safe to quote.
pub(crate) fn parse_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, ApiError> {
    api::parse_request(json).map_err(|error| ApiError::malformed_body(json, error))
}

/// Buffers a JSON request body, and converts it with [`to_utf8`].
pub(crate) async fn read_json(body: Body, bytes_max: usize) -> Result<Bytes, ApiError> {
    // Buffering fails only if the body is too large or the client disconnected, in which case the response is not seen.
    let too_large = |_| ApiError::TooLarge(bytes_max);
    let json = to_bytes(body, bytes_max).await.map_err(too_large)?;
    let json = to_utf8(Vec::from(json))?;
    reject_non_object(&json)?;
    Ok(Bytes::from(json))
}

/// Converts a request body to UTF-8 without a byte order mark. One that already is that is not copied.
pub(crate) fn to_utf8(body: Vec<u8>) -> Result<Vec<u8>, ApiError> {
    let text =
        encoding::decode(&body).map_err(|error| ApiError::Invalid(format!("malformed request body: {error}")))?;
    if matches!(&text, Cow::Borrowed(same) if same.len() == body.len()) {
        return Ok(body);
    }
    Ok(text.into_owned().into_bytes())
}

/// Fails unless `json` is blank or begins as an object.
///
/// Serde would accept the values of a struct's fields as an array, but the audit log can only record fields that have
/// names. Its error for any other value names a Rust type.
pub(crate) fn reject_non_object(json: &[u8]) -> Result<(), ApiError> {
    match json.trim_ascii_start().first() {
        None | Some(b'{') => Ok(()),
        Some(_) => Err(ApiError::invalid("the request body must be a JSON object")),
    }
}

/// A request body that is a pack file, and has not been read yet.
pub(crate) struct PackUpload(Request);

impl PackUpload {
    /// Buffers the file. The permit bounds the memory that uploads use.
    pub(crate) async fn read(self, deps: &AdminDeps, _permit: &UploadPermit) -> Result<Bytes, ApiError> {
        let (mut parts, body) = self.0.into_parts();
        let file = to_bytes(body, PACK_BYTES_MAX).await.map_err(|error| {
            if std::error::Error::source(&error).is_some_and(|cause| cause.is::<http_body_util::LengthLimitError>()) {
                ApiError::TooLarge(PACK_BYTES_MAX)
            } else {
                ApiError::invalid("the pack file upload was incomplete")
            }
        })?;
        // An upload can take long, and the token may have been revoked meanwhile.
        let caller = Caller::from_request_parts(&mut parts, deps).await?;
        reauthenticate(deps, &caller, &parts.headers)?;
        Ok(file)
    }
}

impl<S: Send + Sync> FromRequest<S> for PackUpload {
    type Rejection = Infallible;

    async fn from_request(request: Request, _state: &S) -> Result<Self, Infallible> {
        Ok(Self(request))
    }
}

impl Describe for PackUpload {
    fn describe(operation: &mut Operation) {
        operation.body = Some(Content::Binary);
        operation.errors.push(codes::TOO_LARGE);
    }
}

/// A response with one page of a list.
pub(crate) struct Paged<T>(pub(crate) api::List<T>);

impl<T: Serialize> IntoResponse for Paged<T> {
    fn into_response(self) -> Response {
        Json(self.0).into_response()
    }
}

impl<T: ToSchema> Describe for Paged<T> {
    fn describe(operation: &mut Operation) {
        let mut components = vec![(T::name().into_owned(), T::schema())];
        T::schemas(&mut components);
        // The derived name is the same for all lists.
        let mut schema = json!(api::List::<T>::schema());
        schema["title"] = format!("{}Page", T::name()).into();
        operation.responses.push((StatusCode::OK, Content::Json { schema, components }));
    }
}
