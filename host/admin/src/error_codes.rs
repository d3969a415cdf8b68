//! Error codes of the admin API, grouped by HTTP status.
//!
//! A client decides what to do by the `code` in an error response. Each operation declares the codes that it can
//! return, and the OpenAPI document lists them with the descriptions below.
//!
//! Here, a lane is an ordering lane.

use http::StatusCode;

/// An API error code with its HTTP status and documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Code {
    /// Value of the `code` field in error responses.
    pub(crate) name: &'static str,
    /// HTTP status code.
    pub(crate) status: u16,
    /// Description for the OpenAPI document.
    pub(crate) description: &'static str,
}

macro_rules! codes {
    ($($constant:ident = $status:literal $name:literal: $description:literal;)*) => {
        $(pub(crate) const $constant: Code = Code { name: $name, status: $status, description: $description };)*

        /// All codes.
        #[cfg(test)]
        pub(crate) const ALL: &[Code] = &[$($constant),*];
    };
}

codes! {
    INVALID = 400 "invalid": "The request does not match its schema. See `message` for details.";
    UNAUTHORIZED = 401 "unauthorized": "The bearer token is missing, invalid, expired or revoked.";
    TOKEN_EXPIRED = 401 "token_expired": "The token with which a feed is read has expired. Go on with a new one.";
    FORBIDDEN = 403 "forbidden": "The token lacks the required role, or is limited to a tenant. See `message`.";
    NOT_FOUND = 404 "not_found": "The path or resource does not exist.";
    UNKNOWN_STREAM = 404 "unknown_stream": "The run has ended, other than by failing, without such a stream.";
    METHOD_NOT_ALLOWED = 405 "method_not_allowed": "The path does not support this method.";
    INCOMPLETE_BODY = 408 "incomplete_body": "The request body was cut short or too slow. Nothing was stored.";

    IDEMPOTENCY_CONFLICT = 409 "idempotency_conflict":
        "An idempotency key was already used for a different message, input or signal. Nothing was stored.";
    TOO_LATE = 409 "too_late":
        "The message is being published, is terminal, or may have been delivered by an earlier attempt. See `state`.";
    NOT_FAILED = 409 "not_failed": "Only a failed message can be redriven. See `state`.";
    EXPIRED = 409 "expired": "The message has expired and cannot be redriven.";
    NOT_UNCERTAIN = 409 "not_uncertain": "The message has no uncertain attempt. See `state`.";
    NOT_SKIPPABLE = 409 "not_skippable": "Only a failed run that blocks its lane can be skipped. See `state`.";
    NOT_FINISHED = 409 "not_finished": "Only a run that has ended can be replayed.";
    ALREADY_ENDED = 409 "already_ended": "The run ended before it could be cancelled.";
    RUN_CANCELLED = 409 "run_cancelled":
        "The run or message belongs to a chain that was cancelled. Pass `include_cancelled` to carry it out anyway.";
    WOULD_REPEAT = 409 "would_repeat":
        "The replay could repeat a write that has succeeded. See `conflicts`, and pass `allow_repeats` if that is safe.";
    NOT_REPLAYABLE = 409 "not_replayable": "The event is a signal, which has no flow to replay.";
    NOT_CLAIMABLE = 409 "not_claimable": "The run cannot currently be claimed. See `message` for the cause.";
    LEGACY_REPLAY = 409 "legacy_replay":
        "The event was replayed in place under the legacy protocol, so its runs cannot be replayed again.";
    LEASE_LOST = 409 "lease_lost": "The legacy worker does not hold the event. Nothing changed.";
    NO_GENERATION = 409 "no_generation": "The named generation does not exist, or none is named and none is active.";
    MESSAGES_PENDING = 409 "messages_pending":
        "The change would strand or reorder pending messages, and was not applied. See `message` for their number.";
    VERSION_CONFLICT = 409 "version_conflict":
        "The destination's version does not match, so the change was not applied. See `message` for the current version.";
    TOO_MANY_DESTINATIONS = 409 "too_many_destinations": "The limit on destinations has been reached.";
    CONFIGURED = 409 "configured": "The destination is defined in the configuration file and must be changed there.";
    UNAPPROVED = 409 "unapproved":
        "The generation has SQL statements that need an admin's approval. `message` shows them, and the digest to pass.";
    CONFLICT = 409 "conflict": "The operation conflicts with the resource's state, and was not applied. See `message`.";
    REJECTED = 409 "rejected": "The store rejected the operation. See `message` for details.";
    CURSOR_EXPIRED = 410 "cursor_expired": "The feed cannot go on from this cursor. Start again without one.";
    UNSTORABLE = 409 "unstorable": "The data cannot be stored in the database.";

    TOO_LARGE = 413 "too_large": "The request body exceeds the size limit.";
    UNPROCESSABLE = 422 "unprocessable": "A value, or a combination of values, is not allowed. See `message`.";
    PACK_REJECTED = 422 "pack_rejected": "The pack is invalid or cannot be served. Nothing changed. See `message`.";

    TOO_MANY_FAILURES = 429 "too_many_failures":
        "Like `unauthorized`, after many requests with such tokens. A valid token never gets this error.";
    TENANT_BUSY = 429 "tenant_busy": "The tenant has too many sends in progress. Retry after `Retry-After`.";
    QUOTA_EXCEEDED = 429 "quota_exceeded":
        "The tenant has reached its storage quota. Nothing was stored. Retry once it has room or a higher quota.";

    TENANT_DISABLED = 503 "tenant_disabled": "The tenant is disabled. Retry once an operator has enabled it.";
    CLAIM_UNAVAILABLE = 503 "claim_unavailable": "This host could not claim the run. Retry later.";
    BUSY = 503 "busy": "Too many concurrent requests, or another preview or install is in progress. Retry later.";
    TIMEOUT = 503 "timeout": "The request timed out. The change may still have been applied.";
    NOT_SERVING = 503 "not_serving": "The host is starting or stopping.";
    STORE_BUSY = 503 "store_busy": "The store is overloaded. Retry later.";
    STORE_UNAVAILABLE = 503 "store_unavailable": "The store is unavailable. Retry later.";
    STORE_UNKNOWN = 503 "store_outcome_unknown": "The commit is unconfirmed. Check whether it applied before retrying.";
    STORE_UNUSABLE = 503 "store_unusable": "The store failed permanently and must be reopened. Restart the host.";
}

/// Errors that any authenticated operation can return.
pub(crate) const COMMON_ERRORS: &[Code] = &[
    UNAUTHORIZED,
    TOO_MANY_FAILURES,
    FORBIDDEN,
    INVALID,
    UNPROCESSABLE,
    BUSY,
    TIMEOUT,
    NOT_SERVING,
    TENANT_DISABLED,
    STORE_BUSY,
    STORE_UNAVAILABLE,
    STORE_UNUSABLE,
];

/// Additional errors of operations other than `GET`.
pub(crate) const WRITE_ERRORS: &[Code] = &[STORE_UNKNOWN, REJECTED, UNSTORABLE, QUOTA_EXCEEDED];

impl Code {
    /// Returns the status as a [`StatusCode`].
    pub(crate) fn status_code(self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}
