//! Tests of reading a request body into memory within its size limit and the memory budget. `MockBody` yields scripted
//! frames.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::body::{Frame, SizeHint};
use metrics::Gauge;
use tokio_util::sync::CancellationToken;

use super::super::uploads::Uploads;
use super::*;

/// A body that yields scripted frames. An `Err` simulates a broken connection.
struct MockBody {
    frames: VecDeque<Result<Frame<Bytes>, &'static str>>,
    content_length: Option<u64>,
}

impl HttpBody for MockBody {
    type Data = Bytes;
    type Error = &'static str;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, &'static str>>> {
        Poll::Ready(self.frames.pop_front())
    }

    fn size_hint(&self) -> SizeHint {
        self.content_length.map(SizeHint::with_exact).unwrap_or_default()
    }
}

fn mock_body(content_length: Option<u64>, lengths: &[usize]) -> MockBody {
    let data = |&length: &usize| Ok(Frame::data(Bytes::from(vec![b'x'; length])));
    MockBody { frames: lengths.iter().map(data).collect(), content_length }
}

fn upload(pool_bytes: usize) -> Upload {
    Uploads::new(pool_bytes, Gauge::noop()).begin("acme".parse().ok(), CancellationToken::new())
}

async fn collected_len(mut body: MockBody, bytes_max: usize, pool_bytes: usize) -> Result<usize, Rejection> {
    collect(&mut body, bytes_max, &mut upload(pool_bytes)).await.map(|bytes| bytes.len())
}

#[tokio::test]
async fn collects_frames_with_or_without_content_length() {
    for lengths in [&[][..], &[7], &[7, 1], &[1; 100], &[60_000; 5]] {
        let total = lengths.iter().sum::<usize>();
        assert_eq!(collected_len(mock_body(Some(total as u64), lengths), 400_000, 400_000).await, Ok(total));
        assert_eq!(collected_len(mock_body(None, lengths), 400_000, 400_000).await, Ok(total));
    }
}

#[tokio::test]
async fn preserves_frame_order_and_skips_trailers() {
    let mut body = mock_body(None, &[]);
    for text in ["a", "b", "c"] {
        body.frames.push_back(Ok(Frame::data(Bytes::from_static(text.as_bytes()))));
    }
    body.frames.push_back(Ok(Frame::trailers(http::HeaderMap::new())));
    assert_eq!(collect(&mut body, 100, &mut upload(100)).await, Ok(Bytes::from_static(b"abc")));
}

#[tokio::test]
async fn oversized_body_is_rejected() {
    assert_eq!(collected_len(mock_body(Some(11), &[]), 10, 1_000).await, Err(Rejection::TooLarge));
    assert_eq!(collected_len(mock_body(Some(u64::MAX), &[]), 10, 1_000).await, Err(Rejection::TooLarge));
    assert_eq!(collected_len(mock_body(None, &[5, 5]), 10, 1_000).await, Ok(10));
    assert_eq!(collected_len(mock_body(None, &[5, 6]), 10, 1_000).await, Err(Rejection::TooLarge));
}

#[tokio::test]
async fn interrupted_body_is_rejected() {
    let mut body = mock_body(Some(10), &[5]);
    body.frames.push_back(Err("connection reset"));
    assert_eq!(collected_len(body, 10, 1_000).await, Err(Rejection::Truncated));
}

#[tokio::test]
async fn memory_is_reserved_incrementally_within_budget() {
    assert_eq!(collected_len(mock_body(Some(90_000), &[1]), 90_000, 2).await, Ok(1), "only received bytes count");
    assert_eq!(collected_len(mock_body(None, &[30; 4]), 1_000, 100).await, Err(Rejection::UploadsFull));
    assert_eq!(collected_len(mock_body(Some(7), &[7]), 1_000, 0).await, Ok(7), "one frame needs no reservation");
}
