//! Binary encoding of a list of HTTP headers, which the store keeps in one blob column.

use bytes::Bytes;
use forebay_core::model::header::Header;

use crate::compression::{compress, decompress};

/// Format version, stored in the first byte.
const VERSION: u8 = 1;

/// First byte of a compressed encoding.
const COMPRESSED: u8 = 2;

/// Encodes the version, then for each header the name and value lengths (little-endian `u32`), the name and the value.
pub(crate) fn encode(headers: &[Header]) -> Vec<u8> {
    let length = headers.iter().map(|header| 8 + header.name.len() + header.value.len()).sum::<usize>();
    let mut blob = Vec::with_capacity(1 + length);
    blob.push(VERSION);
    for header in headers {
        for length in [header.name.len(), header.value.len()] {
            let length = u32::try_from(length).expect("header sizes are limited to far less than 4 GiB");
            blob.extend_from_slice(&length.to_le_bytes());
        }
        blob.extend_from_slice(header.name.as_bytes());
        blob.extend_from_slice(&header.value);
    }
    blob
}

/// Like `encode`, but compresses a long list.
pub fn encode_compressed(headers: &[Header]) -> Vec<u8> {
    let blob = encode(headers);
    compress(&blob).map_or(blob, |frame| [&[COMPRESSED], frame.as_slice()].concat())
}

pub(crate) fn decode(blob: &Bytes) -> Option<Vec<Header>> {
    match blob.split_first()? {
        (&COMPRESSED, frame) => decode_verbatim(&decompress(frame)?.into()),
        _ => decode_verbatim(blob),
    }
}

fn decode_verbatim(blob: &Bytes) -> Option<Vec<Header>> {
    let (version, mut rest) = blob.split_first()?;
    if *version != VERSION {
        return None;
    }
    let mut headers = Vec::new();
    while !rest.is_empty() {
        let (name_length, tail) = rest.split_first_chunk::<4>()?;
        let (value_length, tail) = tail.split_first_chunk::<4>()?;
        let (name, tail) = tail.split_at_checked(usize::try_from(u32::from_le_bytes(*name_length)).ok()?)?;
        let (value, tail) = tail.split_at_checked(usize::try_from(u32::from_le_bytes(*value_length)).ok()?)?;
        headers.push(Header { name: String::from_utf8(name.to_vec()).ok()?, value: blob.slice_ref(value) });
        rest = tail;
    }
    Some(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: &str, value: &'static [u8]) -> Header {
        Header { name: name.to_owned(), value: Bytes::from_static(value) }
    }

    #[test]
    fn headers_round_trip() {
        for headers in [
            vec![],
            vec![header("x-empty", b"")],
            vec![header("x-github-event", b"push"), header("x-odd", b"\x00\xff\r\n"), header("x-odd", b"twice")],
        ] {
            assert_eq!(decode(&encode(&headers).into()), Some(headers));
        }
    }

    #[test]
    fn corrupt_headers_are_rejected() {
        let blob = encode(&[header("x-github-event", b"push")]);
        for length in 2..blob.len() {
            assert_eq!(decode(&Bytes::copy_from_slice(&blob[..length])), None, "{length}");
        }
        assert_eq!(decode(&Bytes::new()), None);
        assert_eq!(decode(&Bytes::from_static(&[9])), None);
    }
}
