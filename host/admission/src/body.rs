//! Reads request bodies into memory, before they can be authenticated.
//!
//! Anyone can send a body, so its memory is reserved from the *upload pool*, a fixed amount that all such bodies share.
//! When the pool runs out, the oldest incomplete body is evicted.
//!
//! Invariants:
//! - Memory is reserved before it is allocated, and is at most twice the bytes actually received. A large
//!   `Content-Length` alone reserves nothing.
//! - An incomplete body is an error and is never returned truncated.

use axum::body::HttpBody;
use bytes::Bytes;
use forebay_platform::env;
use http_body_util::BodyExt;
use tokio::time::timeout_at;

use super::response::Rejection;
use super::uploads::Upload;

/// Maximum bytes discarded from a rejected body. Reading them lets a client that is still writing receive the response
/// instead of a connection reset.
const DISCARD_BYTES_MAX: usize = 1024 * 1024;

/// Maximum time spent discarding a rejected body.
const DISCARD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Reads the whole body and charges its memory to `upload`.
///
/// Has no timeout of its own, so the caller must apply the deadline.
pub(super) async fn collect<B>(body: &mut B, bytes_max: usize, upload: &mut Upload) -> Result<Bytes, Rejection>
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    let content_length = body.size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    if content_length > Some(bytes_max) {
        return Err(Rejection::TooLarge);
    }
    let bytes_max = content_length.unwrap_or(bytes_max);
    let mut buffer = Vec::new();
    while let Some(data) = next_chunk(body).await? {
        if content_length == Some(data.len()) {
            // Fast path: the whole body is in the connection's buffer, and needs no copy or reservation.
            return Ok(data);
        }
        let needed = buffer.len() + data.len();
        if needed > bytes_max {
            return Err(Rejection::TooLarge);
        }
        if needed > buffer.capacity() {
            let capacity = (needed * 2).min(bytes_max);
            upload.grow(capacity - buffer.capacity())?;
            buffer.reserve_exact(capacity - buffer.len());
        }
        buffer.extend_from_slice(&data);
    }
    // Spare capacity is freed, because once the request is authenticated, only the body's length is accounted for.
    Ok(buffer.into_boxed_slice().into())
}

/// Discards the rest of a rejected body, within the size and time limits.
pub(super) async fn discard<B>(mut body: B)
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    let read = async {
        let mut remaining = DISCARD_BYTES_MAX;
        while let Ok(Some(data)) = next_chunk(&mut body).await {
            match remaining.checked_sub(data.len()) {
                Some(rest) => remaining = rest,
                None => break,
            }
        }
    };
    // Best effort: on timeout the body is simply dropped.
    let _ = timeout_at(env::deadline(DISCARD_TIMEOUT), read).await;
}

/// Returns the next data frame, skipping trailers, or `None` at the end of the body.
pub(super) async fn next_chunk<B>(body: &mut B) -> Result<Option<Bytes>, Rejection>
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.map_err(|_| Rejection::Truncated)?.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests;
