//! Copies a response to its run's feed as it arrives, masked and as text.
//!
//! The end of what has arrived may be the start of a secret, so it is kept back. No secret spans whitespace that it
//! does not contain, so all that precedes such a *separator* is safe at once. Server-sent events and lines of JSON thus
//! pass without delay. Keeping back only what matches a secret would let a sender whose input the server quotes guess
//! it, byte by byte.
//!
//! An API can also quote a callback URL. A reader may begin anywhere in the text, so those are masked here for all.

use bytes::Bytes;
use forebay_store::StreamWriter;

use crate::access::Access;
use crate::callback_mask;

/// Masking a short secret as a word looks at this many bytes around it.
const WORD_CONTEXT_BYTES: usize = 3;
/// The size at which an unfinished word is written although it might end in the start of a callback URL.
const HELD_WORD_BYTES_MAX: usize = 256 * 1_024;

/// The copy of one response.
pub(super) struct BodyCopy {
    writer: StreamWriter,
    pub(super) text: MaskedText,
    words: WholeWords,
}

impl BodyCopy {
    pub(super) fn new(writer: StreamWriter) -> Self {
        Self { writer, text: MaskedText::default(), words: WholeWords::default() }
    }

    /// Writes what is safe to show. Returns `None` once the copy has ended.
    pub(super) async fn flush(mut self: Box<Self>, access: &Access, end: End) -> Option<Box<Self>> {
        let Self { text, words, .. } = &mut *self;
        let bytes = text.window.len() + words.unfinished.len();
        let text = access.offload_masking(bytes, || Some(words.mask(&text.take(access, end)?, end))).await?;
        self.writer.write(&text).await;
        if end == End::Open {
            return Some(self);
        }
        self.writer.finish().await;
        None
    }
}

/// Whether more of a body may follow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Open,
    Reached,
}

/// Turns the parts of a body into masked text.
#[derive(Default)]
pub(super) struct MaskedText {
    /// Unmasked bytes. The first `taken` have been returned, and stay because a secret may have begun in them.
    window: Vec<u8>,
    taken: usize,
}

impl MaskedText {
    pub(super) fn extend(&mut self, bytes: &[u8]) {
        self.window.extend_from_slice(bytes);
    }

    /// Returns the text that no later byte can change, or `None` if the response is withheld.
    fn take(&mut self, access: &Access, end: End) -> Option<String> {
        self.take_bytes(access, end, incomplete_character_bytes)
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Like [`Self::take`], for any bytes. `unfinished` says how many more to keep back at the end of an open body.
    pub(super) fn take_bytes(&mut self, access: &Access, end: End, unfinished: fn(&[u8]) -> usize) -> Option<Bytes> {
        let Self { window, taken } = self;
        let reach = access.secret_bytes_max();
        let is_separator = |byte: &u8| byte.is_ascii_whitespace() && !access.is_in_a_secret(*byte);
        let mut cut = window.len();
        if end == End::Open {
            let unsafe_from = cut.saturating_sub(reach).max(*taken);
            cut = unsafe_from + window[unsafe_from..].iter().rposition(is_separator).map_or(0, |index| index + 1);
        }
        if access.must_withhold(window) {
            return None;
        }
        let masked = access.mask(Bytes::copy_from_slice(window));
        if end == End::Open {
            cut -= unfinished(&masked[*taken..cut]);
        }
        let safe = masked.slice(*taken..cut);
        let dropped = cut.saturating_sub(reach + WORD_CONTEXT_BYTES);
        window.drain(..dropped);
        *taken = cut - dropped;
        Some(safe)
    }
}

/// Masks the callback URLs in a text that arrives in parts.
#[derive(Default)]
struct WholeWords {
    unfinished: String,
}

impl WholeWords {
    /// Returns the words that `part` completes.
    fn mask(&mut self, part: &str, end: End) -> String {
        // An encoded word can span lines, but a line must not wait for the next.
        let is_in_word = |letter: char| letter != '\n' && u8::try_from(letter).is_ok_and(callback_mask::is_in_word);
        let is_held = end == End::Open && self.unfinished.len() + part.len() < HELD_WORD_BYTES_MAX;
        let words = if is_held { part.trim_end_matches(is_in_word) } else { part };
        if is_held && words.is_empty() {
            self.unfinished += part;
            return String::new();
        }
        let text = std::mem::replace(&mut self.unfinished, part[words.len()..].to_owned()) + words;
        callback_mask::mask(text.as_bytes()).map_or(text, |masked| String::from_utf8_lossy(&masked).into_owned())
    }
}

/// Returns the length of the start of a UTF-8 sequence with which `bytes` end.
fn incomplete_character_bytes(bytes: &[u8]) -> usize {
    let is_incomplete =
        |tail: &[u8]| str::from_utf8(tail).is_err_and(|error| error.valid_up_to() == 0 && error.error_len().is_none());
    (1..=bytes.len().min(3)).find(|length| is_incomplete(&bytes[bytes.len() - length..])).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hiding(secrets: &[&str]) -> Access {
        let mut access = Access::default();
        for secret in secrets {
            access.hide((*secret).to_owned());
        }
        access
    }

    #[test]
    fn every_division_of_a_body_gives_the_text_that_the_flow_gets() {
        let body =
            "é sk-0123456789abcdef€sk-0123456789abcdef pin7 spin7 pin77\n😀two words in a key%20pin7 sk-01".as_bytes();
        for secrets in [&["sk-0123456789abcdef", "pin7", "two words in a key"][..], &["pin7"], &[]] {
            let access = hiding(secrets);
            let expected = String::from_utf8(access.mask(Bytes::copy_from_slice(body)).into()).unwrap();
            for size in 1..body.len() {
                let mut masker = MaskedText::default();
                let mut text = String::new();
                for part in body.chunks(size) {
                    masker.extend(part);
                    text += &masker.take(&access, End::Open).unwrap();
                }
                text += &masker.take(&access, End::Reached).unwrap();
                assert_eq!(text, expected, "parts of {size} bytes");
            }
        }
    }

    #[test]
    fn every_division_of_a_text_hides_its_callback_urls() {
        let secret = "9f".repeat(16);
        let token = format!("{}00000001{secret}", "ab".repeat(16));
        let body = format!("see https://a.example/callbacks/{token}, é {token}\n%2Fcallbacks%2F{token}");
        for size in 1..body.len() {
            let mut words = WholeWords::default();
            let letters = Vec::from_iter(body.chars());
            let mut text =
                String::from_iter(letters.chunks(size).map(|part| words.mask(&String::from_iter(part), End::Open)));
            text += &words.mask("", End::Reached);
            assert!(text.len() == body.len() && !text.contains("9f"), "parts of {size} characters: {text}");
        }
    }

    #[test]
    fn a_line_passes_at_once_and_a_guess_is_not_confirmed() {
        let access = hiding(&["sk-0123456789abcdef"]);
        for rest in ["sk-01", "xy-01"] {
            let mut masker = MaskedText::default();
            masker.extend(format!("data: 1\n\n{rest}").as_bytes());
            assert_eq!(masker.take(&access, End::Open).unwrap(), "data: 1\n\n");
        }
    }
}
