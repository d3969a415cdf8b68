//! Decompresses response bodies according to their `content-encoding`, as they are read.
//!
//! A body is decoded only as fast as it is read, so the reader's limit on decoded bytes also bounds the work. Decoders
//! are polled through [`offload`], which shares the CPU among tenants, and they yield after every slice of input and
//! every chunk of output. A few bytes of input can make a decoder fill its whole *window*, the history buffer of up to
//! 16 MiB. The reader must therefore reserve [`DecodedBody::window_bytes`] of memory before it reads.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_compression::tokio::bufread::{BrotliDecoder, DeflateDecoder, GzipDecoder, ZlibDecoder, ZstdDecoder};
use async_compression::zstd::DParameter;
use bytes::{Bytes, BytesMut};
use forebay_core::model::names::TenantName;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, Response};
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::io::{AsyncBufReadExt, AsyncRead};
use tokio::sync::mpsc;
use tokio_util::io::{ReaderStream, StreamReader};

use super::IncomingBody;
use crate::{env, offload};

/// Maximum number of codings applied on top of each other.
const CODINGS_MAX: usize = 3;
/// Maximum input of a decoder between two yields. Input that produces no output takes the longest.
const SLICE_BYTES_MAX: usize = 8 * 1024;
/// Maximum output of a decoder between two yields.
const CHUNK_BYTES_MAX: usize = 32 * 1024;
/// The window of the `zstd` coding is at most 8 MiB (RFC 9659).
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// The window of `br` is at most 16 MiB (RFC 7932).
const BROTLI_WINDOW_LOG_MAX: u32 = 24;
/// Number of bytes that a decoder may consume beyond twice its output. Empty blocks could otherwise keep it busy.
/// A `zstd` decoder needs a whole block of up to 128 KiB before it produces anything.
const PADDING_BYTES_MAX: u64 = 256 * 1024;

type Chunks = BoxStream<'static, Result<Bytes, BodyError>>;

/// A response body that is decoded while it is read.
pub struct DecodedBody(Source);

enum Source {
    Plain(IncomingBody),
    Encoded { chunks: Chunks, window_bytes: u64, tenant: Option<TenantName> },
}

/// Reason why a body cannot be read. Messages never quote the response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    /// The connection failed.
    #[error("the response body was cut off: {0}")]
    Interrupted(String),
    /// The body is not in the coding that its header names.
    #[error("the response body is not valid `{0}`, although its `content-encoding` says so")]
    Corrupt(&'static str),
    /// The header names an unknown coding, or too many.
    #[error(
        "the response's `content-encoding` is not supported: expected up to {CODINGS_MAX} of gzip, deflate, br and \
         zstd, with at most one br or zstd"
    )]
    Unsupported,
    /// The body has a transfer coding other than a single `chunked`.
    #[error("the response's `transfer-encoding` is not supported: expected only `chunked`, once")]
    UnsupportedTransfer,
    /// The response contains a secret that its reader must not see. A secret is normally overwritten with asterisks,
    /// but a tenant has chosen this one, and could thereby edit the response. Only the code that wraps this body
    /// returns it.
    #[error("the response is withheld, because it contains a secret that the tenant has chosen: change the credential")]
    Withheld,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Coding {
    Gzip,
    Deflate,
    Br,
    Zstd,
}

impl Coding {
    /// Returns the size of the decoder's largest window, or zero if it is no larger than the connection's buffers.
    fn window_bytes(self) -> u64 {
        match self {
            Self::Gzip | Self::Deflate => 0,
            Self::Br => 1 << BROTLI_WINDOW_LOG_MAX,
            Self::Zstd => 1 << ZSTD_WINDOW_LOG_MAX,
        }
    }
}

impl DecodedBody {
    /// Wraps the body of `response`. If it is encoded, removes the headers that describe the encoded form.
    ///
    /// Decoding counts against `tenant`.
    pub fn wrap(tenant: Option<&TenantName>, response: Response<impl Into<IncomingBody>>) -> Response<Self> {
        let response: Response<IncomingBody> = response.map(Into::into);
        if let Err(error) = check_transfer_coding(&response) {
            let chunks: Chunks = stream::iter([Err(error)]).boxed();
            return response.map(|_| Self(Source::Encoded { chunks, window_bytes: 0, tenant: tenant.cloned() }));
        }
        let (mut head, body) = response.into_parts();
        // The headers of a response to `HEAD`, or of a `304`, describe a body that is not there.
        if body.is_end_stream() || !head.headers.contains_key(CONTENT_ENCODING) {
            return Response::from_parts(head, Self(Source::Plain(body)));
        }
        let chunks = in_batches(body);
        let codings = parse_codings(&head.headers);
        let window_bytes = codings.iter().flatten().map(|coding| coding.window_bytes()).sum();
        let chunks = match codings {
            Some(codings) => codings.into_iter().rev().fold(chunks, decode),
            None => chunks.map(|_| Err(BodyError::Unsupported)).boxed(),
        };
        head.headers.remove(CONTENT_ENCODING);
        head.headers.remove(CONTENT_LENGTH);
        Response::from_parts(head, Self(Source::Encoded { chunks, window_bytes, tenant: tenant.cloned() }))
    }

    /// Returns the memory that decoding may take from the first read to the last, or zero if it is negligible.
    pub fn window_bytes(&self) -> u64 {
        match self.0 {
            Source::Plain(_) => 0,
            Source::Encoded { window_bytes, .. } => window_bytes,
        }
    }

    /// Returns the number of bytes that are left, if the server has announced it and the body is not encoded.
    pub fn remaining_bytes(&self) -> Option<u64> {
        match &self.0 {
            Source::Plain(body) => body.size_hint().exact(),
            Source::Encoded { .. } => None,
        }
    }

    /// Returns the next chunk, or `None` at the end. Nothing is lost if the future is dropped.
    ///
    /// # Errors
    ///
    /// [`BodyError::Interrupted`] if the connection fails, and another error if the body cannot be decoded.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, BodyError> {
        match &mut self.0 {
            Source::Plain(body) => {
                let frame = body.frame().await.transpose()?;
                // Only trailers are not data, and they come last.
                Ok(frame.and_then(|frame| frame.into_data().ok()))
            }
            Source::Encoded { chunks, tenant, .. } => Box::pin(offload::run(tenant.as_ref(), chunks.try_next())).await,
        }
    }
}

/// Checks that hyper removes the whole transfer coding from the body of `response`, if it has one.
///
/// hyper undoes only a final `chunked`. With any other final coding, it also ignores `content-length` and returns
/// whatever arrives until the connection closes. No request of the host asks for another coding.
///
/// # Errors
///
/// [`BodyError::UnsupportedTransfer`] if the body's bytes may be encoded, framed or incomplete.
pub fn check_transfer_coding(response: &Response<impl Body>) -> Result<(), BodyError> {
    let mut values = response.headers().get_all(TRANSFER_ENCODING).iter();
    let Some(first) = values.next() else { return Ok(()) };
    let is_only_chunked = first.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked") && values.next().is_none();
    if is_only_chunked || response.body().is_end_stream() { Ok(()) } else { Err(BodyError::UnsupportedTransfer) }
}

/// Receives `body` in a task of its own, which joins the chunks that arrive while the decoder is busy.
///
/// Each input of a decoder takes several offloaded polls. Without batching, a server could make the host spend much CPU
/// time by sending a body in tiny chunks, which costs the server almost nothing.
fn in_batches(body: IncomingBody) -> Chunks {
    let (sender, mut receiver) = mpsc::channel(1);
    env::spawn("encoded response", async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            () = send_batches(body, &sender) => {}
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context)).boxed()
}

async fn send_batches(mut body: IncomingBody, sender: &mpsc::Sender<Result<Bytes, BodyError>>) {
    let mut batch = BytesMut::new();
    let ending = loop {
        tokio::select! {
            biased;
            frame = body.frame(), if batch.len() < SLICE_BYTES_MAX => match frame {
                Some(Ok(frame)) => batch.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Some(Err(error)) => break Err(error),
                None => break Ok(()),
            },
            permit = sender.reserve(), if !batch.is_empty() => {
                let Ok(permit) = permit else { return };
                permit.send(Ok(batch.split().freeze()));
            }
        }
    };
    // The connection need not wait for the decoder.
    drop(body);
    if !batch.is_empty() {
        _ = sender.send(Ok(batch.freeze())).await;
    }
    if let Err(error) = ending {
        _ = sender.send(Err(error)).await;
    }
}

/// Returns the codings in the order in which they were applied, or `None` if they cannot be undone.
fn parse_codings(headers: &HeaderMap) -> Option<Vec<Coding>> {
    let mut codings = Vec::new();
    for value in headers.get_all(CONTENT_ENCODING) {
        for name in value.to_str().ok()?.to_ascii_lowercase().split(',') {
            codings.push(match name.trim() {
                "gzip" | "x-gzip" => Coding::Gzip,
                "deflate" => Coding::Deflate,
                "br" => Coding::Br,
                "zstd" => Coding::Zstd,
                // Servers send these with bodies that are not encoded. Object stores repeat what the uploader sent.
                "" | "identity" | "none" | "binary" | "utf-8" | "utf8" | "aws-chunked" => continue,
                _ => return None,
            });
        }
    }
    // Allowing only one large window bounds the memory that a response can make its reader reserve.
    let windows = codings.iter().filter(|coding| coding.window_bytes() > 0).count();
    (codings.len() <= CODINGS_MAX && windows <= 1).then_some(codings)
}

/// Undoes one coding.
///
/// The output side counts its bytes, so that the input side can fail once far more has gone in than has come out.
fn decode(encoded: Chunks, coding: Coding) -> Chunks {
    let corrupt = move || BodyError::Corrupt(coding.into());
    let produced = Arc::new(AtomicU64::new(0));
    let output_bytes = Arc::clone(&produced);
    let mut input_bytes = 0;
    let input = encoded.map_ok(slices).try_flatten().then(after_yield).map(move |chunk| {
        let chunk = chunk.map_err(io::Error::other)?;
        input_bytes += chunk.len() as u64;
        let is_padded = input_bytes > 2 * output_bytes.load(Ordering::Relaxed) + PADDING_BYTES_MAX;
        if is_padded { Err(io::Error::other(corrupt())) } else { Ok(chunk) }
    });
    stream::once(decoder(input.boxed(), coding))
        .map_ok(|decoder| ReaderStream::with_capacity(decoder, CHUNK_BYTES_MAX))
        .try_flatten()
        .map_err(move |error| error.downcast::<BodyError>().unwrap_or_else(|_| corrupt()))
        .inspect_ok(move |chunk| _ = produced.fetch_add(chunk.len() as u64, Ordering::Relaxed))
        .then(after_yield)
        .boxed()
}

/// Splits a chunk into slices of at most [`SLICE_BYTES_MAX`].
fn slices(mut chunk: Bytes) -> Chunks {
    let next = move || (!chunk.is_empty()).then(|| Ok(chunk.split_to(chunk.len().min(SLICE_BYTES_MAX))));
    stream::iter(std::iter::from_fn(next)).boxed()
}

async fn after_yield<T>(item: T) -> T {
    tokio::task::yield_now().await;
    item
}

async fn decoder(
    input: BoxStream<'static, io::Result<Bytes>>,
    coding: Coding,
) -> io::Result<Pin<Box<dyn AsyncRead + Send>>> {
    let mut input = StreamReader::new(input.fuse());
    let Some(&first_byte) = input.fill_buf().await?.first() else { return Ok(Box::pin(tokio::io::empty())) };
    Ok(match coding {
        Coding::Gzip => {
            let mut decoder = GzipDecoder::new(input);
            decoder.multiple_members(true);
            Box::pin(decoder)
        }
        // `deflate` means the zlib format (RFC 1950), but some servers omit its header.
        // Its first byte has the method 8 in the low bits, and a window size below 8 in the high ones.
        Coding::Deflate if first_byte & 0x8f == 0x08 => Box::pin(ZlibDecoder::new(input)),
        Coding::Deflate => Box::pin(DeflateDecoder::new(input)),
        Coding::Br => Box::pin(BrotliDecoder::new(input)),
        Coding::Zstd => {
            let mut decoder = ZstdDecoder::with_params(input, &[DParameter::window_log_max(ZSTD_WINDOW_LOG_MAX)]);
            decoder.multiple_members(true);
            Box::pin(decoder)
        }
    })
}

#[cfg(test)]
mod tests;
