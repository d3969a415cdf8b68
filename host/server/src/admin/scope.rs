//! Authorization by role and namespace.
#![allow(dead_code)]

use axum::extract::FromRequestParts;
use forebay_core::model::names::Namespace;
pub(super) use forebay_core::model::role::Role;
use http::request::Parts;

use super::error::ApiError;

/// How an operation is confined for a token that is limited to one namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The operation concerns all namespaces, so the token is refused.
    Host,
    /// The `namespace` path or query parameter must be the token's, and defaults to it.
    Namespace,
    /// The Event `{id}` must belong to the namespace.
    Event,
    /// The WorkItem `{id}` must belong to the namespace.
    WorkItem,
    /// The message `{id}` must belong to the namespace.
    Message,
    /// The handler checks the request body against the [`Caller`].
    Handler,
}

/// The authenticated client of a request.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    /// The only namespace that the caller may access, or `None` for all.
    pub(super) namespace: Option<Namespace>,
}

impl Caller {
    /// Returns the namespace to act on, which defaults to the caller's. Fails if the caller may not access it.
    pub(super) fn resolve_namespace(&self, requested: Option<Namespace>) -> Result<Option<Namespace>, ApiError> {
        if requested.is_some() && requested != self.namespace {
            self.require_host("access another namespace")?;
        }
        Ok(requested.or_else(|| self.namespace.clone()))
    }

    /// Fails if the caller is limited to a namespace. `action` completes "cannot …".
    pub(super) fn require_host(&self, action: &str) -> Result<(), ApiError> {
        match &self.namespace {
            Some(own) => {
                Err(ApiError::Forbidden(format!("this token is limited to namespace `{own}` and cannot {action}")))
            }
            None => Ok(()),
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(_parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        Ok(Self { namespace: None })
    }
}
