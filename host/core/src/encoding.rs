//! Turns what people save, type or paste into text: configuration, manifests, fixtures, secrets and the API's bodies.
//!
//! None of these can declare a charset, so each is UTF-8 unless a byte order mark says that it is UTF-16. Nothing is
//! guessed. Errors never quote the input, which may be a secret.

use std::borrow::Cow;
use std::{fmt, io};

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reason why bytes are not text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are in another encoding, or damaged.
    #[error("line {line} is not valid {encoding}: save it as UTF-8")]
    Malformed {
        /// The first line with an invalid or already replaced character, counted from 1.
        line: usize,
        /// Name of the encoding in which the bytes were read.
        encoding: &'static str,
    },
    /// The text contains U+0000, which none of the host's formats allows.
    #[error("it contains NUL, like UTF-16 without a byte order mark: save it as UTF-8")]
    Nul,
}

impl From<DecodeError> for io::Error {
    fn from(error: DecodeError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes `bytes`, and drops the byte order mark.
///
/// Decoding the result again changes nothing, so two layers that each decode a request read the same text.
///
/// # Errors
///
/// Fails if the bytes are not valid in their encoding, or the text contains NUL.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        return Err(DecodeError::Malformed { line: valid.matches('\n').count() + 1, encoding: encoding.name() });
    }
    if text.contains('\0') {
        return Err(DecodeError::Nul);
    }
    if text.starts_with(BYTE_ORDER_MARK) {
        return Ok(Cow::Owned(text.trim_start_matches(BYTE_ORDER_MARK).to_owned()));
    }
    Ok(text)
}

/// Decodes a format in which only ASCII has a meaning, and replaces what is malformed with U+FFFD.
///
/// # Errors
///
/// Fails if the text contains NUL.
pub fn decode_lossy(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    if text.contains('\0') { Err(DecodeError::Nul) } else { Ok(text) }
}

/// Splits `text` at LF, CRLF and CR, and drops the byte order marks that concatenating files leaves in it.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r')).map(|line| line.trim_start_matches(BYTE_ORDER_MARK))
}

/// A character that a paste or a shell has probably added to a secret. It is displayed as what the secret does, such as
/// "ends with a space (U+0020)".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StrayCharacter {
    position: &'static str,
    character: char,
}

impl StrayCharacter {
    /// Finds whitespace or a control character at an end of `line`, or an invisible character anywhere in it.
    pub fn find(line: &str) -> Option<Self> {
        let is_blank = |character: &char| character.is_whitespace() || character.is_control();
        let is_invisible = |character: &char| {
            matches!(*character, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' | BYTE_ORDER_MARK)
                || ('\u{202a}'..='\u{202e}').contains(character)
        };
        let candidates = [
            ("begins with", line.chars().next().filter(is_blank)),
            ("ends with", line.chars().next_back().filter(is_blank)),
            ("contains", line.chars().find(is_invisible)),
        ];
        candidates.into_iter().find_map(|(position, found)| found.map(|character| Self { position, character }))
    }
}

impl fmt::Display for StrayCharacter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.character.is_whitespace() { "a space" } else { "an invisible character" };
        write!(formatter, "{} {kind} (U+{:04X})", self.position, u32::from(self.character))
    }
}
