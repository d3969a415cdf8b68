//! Fuzzes the decompression of response bodies, as they arrive through the HTTP client.
//!
//! The input is a line with a `Content-Encoding`, and bytes. These are tried as an encoded body, and as content to encode.
//!
//! - Whatever a body expands to, it comes in small chunks, and the reader can stop. A decoder that ran ahead would exceed
//!   the limits on time and memory.
//! - The content does not depend on how the network has divided the body.
//! - Encoded content is restored. If the body is cut short, no part of the content passes for the whole.

use std::future::pending;
use std::pin::Pin;

use async_compression::Level;
use async_compression::tokio::bufread::{BrotliEncoder, GzipEncoder, ZlibEncoder, ZstdEncoder};
use bytes::Bytes;
use forebay_platform::outbound::{BodyError, DecodedBody};
use http::{HeaderValue, Request};
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds).with_memory_mib(48);

/// The reader stops after this much content.
const CONTENT_BYTES_MAX: usize = 256 * 1024;
const CHUNK_BYTES_MAX: usize = 32 * 1024;
/// The number of pieces in which a divided body arrives.
const PIECES: usize = 13;

fn check(input: &[u8]) -> bool {
    let Some(([header], bytes)) = split_lines(input) else { return false };
    HeaderValue::from_str(header).is_ok() && block_on(check_body(header, bytes))
}

async fn check_body(header: &str, bytes: &[u8]) -> bool {
    let decoded = receive(header, bytes, 1).await;
    if let (Ok(whole), Ok(divided)) = (&decoded, receive(header, bytes, PIECES).await) {
        assert!(*whole == divided, "the content depends on the pieces");
    }
    // An empty body is valid in every coding, even in one that is not supported.
    let is_supported = receive(header, b"x", 1).await != Err(BodyError::Unsupported);
    if is_supported && let Some(encoded) = encode(header, bytes).await {
        assert_eq!(receive(header, &encoded, PIECES).await.as_deref(), Ok(bytes));
        let cut = encoded.len().saturating_sub(1 + bytes.len() % 16).max(1);
        let truncated = receive(header, &encoded[..cut], 1).await;
        assert!(truncated.ok().is_none_or(|content| content == bytes), "accepted a part of the content");
    }
    decoded.is_ok()
}

/// Returns the content of a response whose body arrives in `pieces` chunks, up to [`CONTENT_BYTES_MAX`].
async fn receive(header: &str, body: &[u8], pieces: usize) -> Result<Vec<u8>, BodyError> {
    let head = format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ncontent-encoding: {header}\r\n\r\n");
    let mut response = head.into_bytes();
    for piece in body.chunks(body.len().div_ceil(pieces).max(1)).chain([&[][..]]) {
        response.extend([format!("{:x}\r\n", piece.len()).as_bytes(), piece, b"\r\n"].concat());
    }
    let (client, mut server) = tokio::io::duplex(response.len());
    let (mut sender, connection) = http1::handshake(TokioIo::new(client)).await.unwrap();
    let respond = async {
        server.read_u8().await?;
        server.write_all(&response).await
    };
    let transport = async {
        // The reader notices if either fails.
        let _ = tokio::join!(respond, connection);
        pending().await
    };
    let read = async {
        let response = sender.send_request(Request::new(Empty::<Bytes>::new())).await.unwrap();
        let mut body = DecodedBody::wrap(None, response).into_body();
        let mut content = Vec::new();
        while content.len() < CONTENT_BYTES_MAX
            && let Some(chunk) = body.chunk().await?
        {
            assert!(chunk.len() <= CHUNK_BYTES_MAX, "a chunk has {} bytes", chunk.len());
            content.extend_from_slice(&chunk);
        }
        content.truncate(CONTENT_BYTES_MAX);
        Ok(content)
    };
    tokio::select! {
        biased;
        result = read => result,
        result = transport => result,
    }
}

/// Applies the codings that `header` lists, or returns `None` unless all have their standard names.
async fn encode(header: &str, content: &[u8]) -> Option<Vec<u8>> {
    let mut body = content.to_vec();
    for coding in header.split(',') {
        let (input, mut output) = (std::io::Cursor::new(body), Vec::new());
        let mut encoder: Pin<Box<dyn AsyncRead>> = match coding.trim() {
            "gzip" => Box::pin(GzipEncoder::with_quality(input, Level::Fastest)),
            "deflate" => Box::pin(ZlibEncoder::with_quality(input, Level::Fastest)),
            "br" => Box::pin(BrotliEncoder::with_quality(input, Level::Fastest)),
            "zstd" => Box::pin(ZstdEncoder::with_quality(input, Level::Fastest)),
            _ => return None,
        };
        encoder.read_to_end(&mut output).await.unwrap();
        body = output;
    }
    Some(body)
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn seeds() -> Vec<Vec<u8>> {
    let seed = |header: &str, body: &[u8]| [header.as_bytes(), b"\n", body].concat();
    let encoded = |header, content: &[u8]| seed(header, &block_on(encode(header, content)).unwrap());
    let text = b"The same words, the same words, and the same words again.";
    let mut seeds = Vec::from(["gzip", "deflate", "br", "zstd", "deflate, br"].map(|header| encoded(header, text)));
    // Each block repeats one byte 128 Ki times. Three codings can hold far more of them than any reader accepts.
    let bomb = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 0x38][..], &[2, 0, 0x10, b'x'].repeat(20_000)].concat();
    seeds.push(seed("zstd, gzip, gzip", &block_on(encode("gzip, gzip", &bomb)).unwrap()));
    // Five bytes hold four empty blocks, for each of which a decoder may build its tables.
    let padded = [&b"\x1f\x8b\x08\0\0\0\0\0\0\0"[..], &[0x02, 0x08, 0x20, 0x80, 0].repeat(200_000)].concat();
    seeds.push(seed("gzip, gzip", &block_on(encode("gzip", &padded)).unwrap()));
    seeds.push(seed("deflate", b"\x01\x02\0\xfd\xffhi"));
    seeds.push(seed("UTF-8, identity", text));
    seeds.push(seed("zstd, zstd", b""));
    seeds
}
