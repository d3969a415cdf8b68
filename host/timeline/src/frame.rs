//! Value framing and field encoding for the index.
//!
//! A frame is `length | crc32c | payload`. The checksum also covers the key, so a value returned under the wrong key is
//! detected as corrupt. Every read from the index goes through [`decode`].

use forebay_core::model::time::Timestamp;

const HEADER_BYTES: usize = 8;

/// Frames `payload` as the value of `key`.
pub(super) fn encode(key: &[u8], payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("index values are at most a few hundred bytes");
    let mut framed = Vec::with_capacity(HEADER_BYTES + payload.len());
    framed.extend_from_slice(&length.to_be_bytes());
    framed.extend_from_slice(&checksum(key, payload).to_be_bytes());
    framed.extend_from_slice(payload);
    framed
}

/// Returns the payload of a frame, or `None` if its length or checksum does not match.
pub(super) fn decode<'a>(key: &[u8], framed: &'a [u8]) -> Option<&'a [u8]> {
    let mut fields = FieldReader::new(framed);
    let length = fields.u32()?;
    let expected_checksum = fields.u32()?;
    let payload = fields.rest();
    let is_valid = usize::try_from(length).ok()? == payload.len() && checksum(key, payload) == expected_checksum;
    is_valid.then_some(payload)
}

fn checksum(key: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), payload)
}

/// Encodes a timestamp so that byte order matches time order.
pub(super) fn encode_time(time: Timestamp) -> [u8; 8] {
    // Flipping the sign bit makes negative times sort before positive ones.
    (time.as_millis() ^ i64::MIN).to_be_bytes()
}

/// A sequential field decoder. Reads return `None` if the input is too short.
pub(super) struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(super) fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*head)
    }

    pub(super) fn u8(&mut self) -> Option<u8> {
        self.bytes().map(u8::from_be_bytes)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.bytes().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.bytes().map(u64::from_be_bytes)
    }

    pub(super) fn time(&mut self) -> Option<Timestamp> {
        self.bytes().map(|bytes| Timestamp::from_millis(i64::from_be_bytes(bytes) ^ i64::MIN))
    }

    /// Reads a UTF-8 string with a one-byte length prefix.
    pub(super) fn string(&mut self) -> Option<&'a str> {
        let length = usize::from(self.u8()?);
        let (head, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        std::str::from_utf8(head).ok()
    }

    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Returns `Some` if all input has been consumed.
    pub(super) fn finish(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn frame_is_valid_only_unchanged_and_under_its_key() {
        let framed = encode(b"key", b"payload");
        assert_eq!(decode(b"key", &framed), Some(b"payload".as_slice()));
        assert_eq!(decode(b"other", &framed), None);
        for index in 0..framed.len() {
            let mut flipped = framed.clone();
            flipped[index] ^= 1;
            assert_eq!(decode(b"key", &flipped), None, "byte {index}");
            assert_eq!(decode(b"key", &framed[..index]), None, "{index} bytes");
        }
    }
}
