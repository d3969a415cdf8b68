//! Finds the tokens of callback URLs in the JSON of a response, and replaces them with asterisks.
//!
//! A flow can create a callback URL, `…/callbacks/TOKEN`, and give it to another service. Whoever knows the token can
//! resume the run, so the admin API passes every response to a caller other than an operator through [`mask`].
//! A token consists of hexadecimal digits. The first 40 name the run and the step, and the rest are secret.
//!
//! A flow can encode the URL before it hands it on, and the API itself shows a binary body in base64. So every *word*,
//! a long sequence of characters that could be base64, hex or percent-encoding, is also decoded in each of those ways,
//! and is masked as a whole if a result contains a token.

use std::borrow::Cow;
use std::ops::Range;

use forebay_core::model::signal::CallbackToken;
use forebay_core::model::url::decode_fully;

/// Maximum number of nested encodings that are undone, such as base64 within a binary body.
const ENCODINGS_MAX: usize = 3;
/// Maximum size of the slash before a token, which may be escaped for JSON or for a URL, even repeatedly.
const SEPARATOR_BYTES_MAX: usize = 8;
/// The digits of a token that name the run and the step.
const PUBLIC_DIGITS: usize = 40;
/// The leading digits of a token's step number, which are 0 because a flow has at most a million steps.
const ZERO_DIGITS: Range<usize> = 32..35;
/// Length of a *probe*: a chunk of a word that is decoded to find out whether the whole word is worth decoding. An
/// encoded token has at least 52 digits in whole groups, so it always covers a whole probe.
const PROBE_DIGITS: usize = 24;
const PATH_WORD: &[u8] = b"callbacks";

/// Returns a copy of `json` with the tokens masked, or `None` if it contains no token.
pub fn mask(json: &[u8]) -> Option<Vec<u8>> {
    let mut masked = None;
    for range in plain_tokens(json) {
        masked.get_or_insert_with(|| json.to_vec())[range].fill(b'*');
    }
    for range in words(masked.as_deref().unwrap_or(json)) {
        if encodes_token(&masked.as_deref().unwrap_or(json)[range.clone()], ENCODINGS_MAX) {
            masked.get_or_insert_with(|| json.to_vec())[range].fill(b'*');
        }
    }
    masked
}

/// Finds the unencoded tokens: those that follow `callbacks/`, and complete ones that stand alone.
///
/// A token after that path counts even if it is cut off, as at the end of an excerpt, because a few missing digits
/// could be guessed.
fn plain_tokens(text: &[u8]) -> Vec<Range<usize>> {
    let mut tokens = Vec::new();
    let mut end = 0;
    for digits in text.chunk_by(|a, b| a.is_ascii_hexdigit() == b.is_ascii_hexdigit()) {
        let start = end;
        end += digits.len();
        if digits.len() <= PUBLIC_DIGITS || !digits[0].is_ascii_hexdigit() {
            continue;
        }
        let before = &text[start.saturating_sub(PATH_WORD.len() + SEPARATOR_BYTES_MAX)..start];
        // An escape such as `%2f` ends in digits that are not the token's.
        let token = end.saturating_sub(CallbackToken::LENGTH).clamp(start, start + SEPARATOR_BYTES_MAX)..end;
        // Without the path, only its shape tells a token from other digits: it has the full length and the zeros, and
        // is written in lowercase. Requiring a letter also spares long decimal numbers.
        let is_whole = token.len() == CallbackToken::LENGTH
            && text[token.clone()][ZERO_DIGITS].iter().all(|digit| *digit == b'0')
            && digits.iter().any(u8::is_ascii_lowercase);
        if is_whole || before.windows(PATH_WORD.len()).any(|word| word == PATH_WORD) {
            tokens.push(token);
        }
    }
    tokens
}

/// Finds the words of `text` that are long enough to be an encoded token. No word begins or ends within a JSON escape.
fn words(text: &[u8]) -> Vec<Range<usize>> {
    let mut words = Vec::new();
    let mut start = 0;
    let mut position = 0;
    while position <= text.len() {
        let (is_part, length) = match &text[position..] {
            [b'\\', b'u', ..] => (false, 6),
            [b'\\', escaped, ..] => (b"\\/rn".contains(escaped), 2),
            [byte, ..] => (is_in_word(*byte), 1),
            [] => (false, 1),
        };
        if !is_part {
            if position - start > PUBLIC_DIGITS {
                words.push(start..position);
            }
            start = position + length;
        }
        position += length;
    }
    words
}

/// Returns `true` for the digits of the encodings, for their escapes, and for the line breaks of a MIME body.
pub(crate) fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'-' | b'_' | b'%' | b'\\' | b'\r' | b'\n')
}

/// Returns `true` if undoing up to `depth` encodings of `word` yields a token. The caller has already searched `word`
/// for unencoded tokens.
fn encodes_token(word: &[u8], depth: usize) -> bool {
    let text = unescape(word);
    if text.len() < word.len() && !plain_tokens(&text).is_empty() {
        return true;
    }
    for decoded in trial_decodings(&text) {
        if !plain_tokens(&decoded).is_empty() {
            return true;
        }
        if depth > 1 && words(&decoded).into_iter().any(|inner| encodes_token(&decoded[inner], depth - 1)) {
            return true;
        }
    }
    false
}

/// Decodes `text` in each way that could yield a token.
fn trial_decodings(text: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    [Encoding::Base64, Encoding::Hex].into_iter().flat_map(move |encoding| {
        // Other text may precede the encoded part, so each alignment is tried.
        (0..encoding.group_digits()).filter_map(move |skipped| decode_if_promising(encoding, text.get(skipped..)?))
    })
}

/// Decodes `digits`, unless the probes show that the result cannot contain a token.
///
/// A token consists only of the characters of a word, however often it has been encoded. So at least one probe must
/// decode to such characters. Most probes fail at their first byte, which is far cheaper than decoding everything.
fn decode_if_promising(encoding: Encoding, digits: &[u8]) -> Option<Vec<u8>> {
    let has_word = digits.as_chunks::<PROBE_DIGITS>().0.iter().any(|probe| encoding.decode(probe).all(is_in_word));
    if has_word { Some(encoding.decode(digits).collect()) } else { None }
}

/// Undoes percent-encoding, and removes backslashes and line breaks.
fn unescape(word: &[u8]) -> Cow<'_, [u8]> {
    if !b"%\\\r\n".iter().any(|escape| word.contains(escape)) {
        return Cow::Borrowed(word);
    }
    let mut text = Vec::new();
    let mut is_escaped = false;
    for &byte in decode_fully(&String::from_utf8_lossy(word)).iter() {
        let is_removed = b"\\\r\n".contains(&byte) || is_escaped && b"rn".contains(&byte);
        if !is_removed {
            text.push(byte);
        }
        is_escaped = byte == b'\\';
    }
    Cow::Owned(text)
}

#[derive(Clone, Copy)]
enum Encoding {
    /// The standard or the URL-safe alphabet.
    Base64,
    Hex,
}

impl Encoding {
    /// Returns the least number of digits that stand for whole bytes.
    fn group_digits(self) -> usize {
        match self {
            Self::Base64 => 4,
            Self::Hex => 2,
        }
    }

    /// Returns the value and the number of bits of a digit. Any other byte counts too, so that the rest stays aligned.
    fn digit(self, byte: u8) -> (u32, u32) {
        match (self, byte) {
            (Self::Hex, _) => (char::from(byte).to_digit(16).unwrap_or(0), 4),
            (Self::Base64, b'A'..=b'Z') => (u32::from(byte - b'A'), 6),
            (Self::Base64, b'a'..=b'z') => (u32::from(byte - b'a') + 26, 6),
            (Self::Base64, b'0'..=b'9') => (u32::from(byte - b'0') + 52, 6),
            (Self::Base64, b'+' | b'-') => (62, 6),
            (Self::Base64, _) => (63, 6),
        }
    }

    fn decode(self, digits: &[u8]) -> impl Iterator<Item = u8> {
        let mut pending = 0_u32;
        let mut pending_bits = 0_u32;
        digits.iter().filter_map(move |&byte| {
            let (value, bits) = self.digit(byte);
            pending = (pending << bits) | value;
            pending_bits += bits;
            // Nothing is yielded until eight bits are pending.
            pending_bits = pending_bits.checked_sub(8)?;
            Some((pending >> pending_bits).to_le_bytes()[0])
        })
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
    use forebay_core::model::ids::WorkItemId;
    use serde_json::{Value, json};

    use super::*;

    fn token() -> CallbackToken {
        CallbackToken::new(WorkItemId::from_bytes([1; 16]), 3, b"entropy")
    }

    fn masked(text: &str) -> Option<String> {
        mask(text.as_bytes()).map(|masked| String::from_utf8(masked).unwrap())
    }

    #[test]
    fn callback_urls_are_masked_however_they_are_escaped() {
        for slash in ["/", r"\\/", "%2F", "%2f", "%252F"] {
            let text = |token: &str| format!(r#"ä callbacks "https://example.com/callbacks{slash}{token}"&next"#);
            assert_eq!(masked(&text(&token().to_string())), Some(text(&"*".repeat(72))), "{slash}");
        }
        let cut = format!("/callbacks/{}…", &token().to_string()[..71]);
        assert_eq!(masked(&cut), Some(format!("/callbacks/{}…", "*".repeat(71))));
        assert_eq!(masked("/callbacks/0123 and callbacksä"), None);
    }

    #[test]
    fn shortest_token_is_found_wherever_it_lies_between_the_probes() {
        let cut = format!("/callbacks/{}", &token().to_string()[..=PUBLIC_DIGITS]);
        for offset in 0..2 * PROBE_DIGITS {
            let bytes = [&vec![0xff; offset], cut.as_bytes()].concat();
            let hex = Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02X}"))).concat();
            for encoded in [STANDARD.encode(&bytes), hex] {
                for prefix in ["", "x", "xx", "xxx"] {
                    assert!(masked(&format!("{prefix}{encoded}")).is_some(), "{prefix}{encoded}");
                }
            }
        }
    }

    #[test]
    fn long_word_is_decoded_only_if_it_encodes_text() {
        for (unit, expected) in [("A1", 0), ("aB3", 0), ("Zx09Qw7", 0), ("0", 0), ("Y2FsbGJhY2tz", 1)] {
            assert_eq!(trial_decodings(unit.repeat(1_000).as_bytes()).count(), expected, "{unit}");
        }
    }

    #[test]
    fn encoded_urls_are_masked_and_the_json_stays_valid() {
        let url = token().url("https://example.com");
        let each_byte = |prefix: &str| Vec::from_iter(url.bytes().map(|byte| format!("{prefix}{byte:02x}"))).concat();
        let mut wrapped = STANDARD.encode(&url);
        wrapped.insert_str(76, "\r\n");
        for encoded in [
            token().to_string(),
            STANDARD.encode(&url),
            STANDARD.encode(token().to_string()),
            format!("x{}", URL_SAFE_NO_PAD.encode(format!("\u{ff}?{url}"))),
            STANDARD.encode(format!("\0{}", STANDARD.encode(&url))),
            each_byte("%"),
            each_byte(""),
            wrapped,
        ] {
            let text = json!(format!("\"\u{1}{encoded}\"")).to_string();
            let seen: Value = serde_json::from_str(&masked(&text).expect(&encoded)).unwrap();
            assert!(seen.as_str().unwrap().chars().all(|character| "\"\u{1}*=".contains(character)), "{seen}");
        }
        let ordinary = json!(["ab".repeat(32), "0".repeat(72), STANDARD.encode("callbacks ".repeat(20))]);
        assert_eq!(masked(&ordinary.to_string()), None);
    }
}
