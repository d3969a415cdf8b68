//! Tests of decompressing response bodies, including truncated and hostile ones.

use async_compression::tokio::bufread::{BrotliEncoder, DeflateEncoder, GzipEncoder, ZlibEncoder, ZstdEncoder};
use tokio::io::AsyncReadExt;

use super::*;

const TEXT: &[u8] = b"The same words, the same words, and the same words again.";

async fn read(mut reader: impl AsyncRead + Unpin) -> Vec<u8> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).await.unwrap();
    bytes
}

/// Decodes `body`, which arrives in pieces of `piece_bytes`.
async fn decoded(header: &str, body: &[u8], piece_bytes: usize) -> Result<Vec<u8>, BodyError> {
    let codings = parse_codings(&HeaderMap::from_iter([(CONTENT_ENCODING, header.parse().unwrap())]));
    let pieces = Vec::from_iter(body.chunks(piece_bytes).map(|piece| Ok(Bytes::copy_from_slice(piece))));
    let chunks = codings.ok_or(BodyError::Unsupported)?.into_iter().rev().fold(stream::iter(pieces).boxed(), decode);
    Ok(chunks.try_collect::<Vec<_>>().await?.concat())
}

#[tokio::test]
async fn every_coding_is_decoded_and_truncation_is_noticed() {
    let gzip = read(GzipEncoder::new(TEXT)).await;
    let (start, end) = TEXT.split_at(9);
    for (header, body) in [
        ("gzip", gzip.clone()),
        ("X-GZIP, identity", gzip.clone()),
        ("gzip", [read(GzipEncoder::new(start)).await, read(GzipEncoder::new(end)).await].concat()),
        ("deflate", read(ZlibEncoder::new(TEXT)).await),
        ("deflate", read(DeflateEncoder::new(TEXT)).await),
        ("br", read(BrotliEncoder::new(TEXT)).await),
        ("zstd", [read(ZstdEncoder::new(start)).await, read(ZstdEncoder::new(end)).await].concat()),
        ("gzip, br", read(BrotliEncoder::new(&gzip[..])).await),
    ] {
        for piece_bytes in [1, 1_000] {
            assert_eq!(decoded(header, &body, piece_bytes).await.as_deref(), Ok(TEXT), "{header}");
        }
        assert_eq!(decoded(header, b"", 1).await, Ok(Vec::new()), "{header}");
        let truncated = decoded(header, &body[..body.len() - 4], 1_000).await;
        assert!(matches!(truncated, Err(BodyError::Corrupt(_))), "{header}: {truncated:?}");
    }
}

#[tokio::test]
async fn hostile_bodies_are_rejected() {
    assert_eq!(decoded("gzip", TEXT, 100).await, Err(BodyError::Corrupt("gzip")));
    for header in ["compress", "gzip, gzip, gzip, gzip", "br, br", "zstd, gzip, br"] {
        assert_eq!(decoded(header, TEXT, 100).await, Err(BodyError::Unsupported));
    }
    // An empty frame whose window is 8 MiB, and one whose window is 128 MiB.
    let frame = |window_log: u8| [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3, 1, 0, 0];
    assert_eq!(decoded("zstd", &frame(23), 100).await, Ok(Vec::new()));
    assert_eq!(decoded("zstd", &frame(27), 100).await, Err(BodyError::Corrupt("zstd")));
    // An empty stream whose window is 16 MiB, and one whose window is 1 GiB.
    assert_eq!(decoded("br", &[0x3f], 100).await, Ok(Vec::new()));
    assert_eq!(decoded("br", &[0x11, 0xde], 100).await, Err(BodyError::Corrupt("br")));
    // A skippable frame of 2 MiB.
    let padding = [&[0x50, 0x2a, 0x4d, 0x18, 0, 0, 0x20, 0][..], &vec![0; 2 << 20]].concat();
    assert_eq!(decoded("zstd", &padding, 1 << 16).await, Err(BodyError::Corrupt("zstd")));
}

#[tokio::test]
async fn decoder_yields_although_it_produces_nothing() {
    // Five bytes hold four empty blocks. The last block ends the stream.
    let empty_blocks = |bytes: usize| [[0x02, 0x08, 0x20, 0x80, 0].repeat(bytes / 5), vec![0x03, 0]].concat();
    let mut chunks = decode(stream::iter([Ok(empty_blocks(100_000).into())]).boxed(), Coding::Deflate);
    let mut polls = 0;
    let end = std::future::poll_fn(|context| {
        polls += 1;
        chunks.poll_next_unpin(context)
    });
    assert_eq!(end.await, None);
    assert!(polls > 100_000 / SLICE_BYTES_MAX, "{polls} polls");
    assert_eq!(decoded("deflate", &empty_blocks(300_000), 1 << 20).await, Err(BodyError::Corrupt("deflate")));
}

#[tokio::test]
async fn bomb_is_decoded_only_as_far_as_it_is_read() {
    // Each block repeats one byte 128 Ki times, which makes 12 GiB.
    let bomb = [&[0x28, 0xb5, 0x2f, 0xfd, 0, 0x38][..], &[2, 0, 0x10, b'x'].repeat(100_000)].concat();
    let mut chunks = decode(stream::iter([Ok(bomb.into())]).boxed(), Coding::Zstd);
    assert_eq!(chunks.try_next().await.unwrap().unwrap(), [b'x'; CHUNK_BYTES_MAX][..]);
}

#[tokio::test]
async fn broken_connection_is_not_mistaken_for_corruption() {
    let error = BodyError::Interrupted("reset".to_owned());
    let chunks = stream::iter([Ok(Bytes::from_static(&[0x1f, 0x8b])), Err(error.clone())]).boxed();
    assert_eq!(decode(chunks, Coding::Gzip).try_next().await, Err(error));
}
