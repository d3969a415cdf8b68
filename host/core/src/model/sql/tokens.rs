//! Splits a statement into tokens, just far enough to tell its parameters from quotations and comments.

use super::Family;

/// Returns `true` if `character` can be part of a keyword or of a parameter's name.
pub fn is_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Returns the length of the first token of `text`, or `None` if that is a quotation or comment without an end.
pub fn token_bytes(text: &str, family: Family) -> Option<usize> {
    let word_end = |start: usize| text.len() - text[start..].trim_start_matches(is_word).len();
    match (text.as_bytes(), family) {
        ([b'-', b'-', ..], Family::Postgres) | ([b'-', b'-', ..=b' ', ..] | [b'#', ..], Family::MySql) => {
            Some(text.find('\n').unwrap_or(text.len()))
        }
        ([b'/', b'*', ..], _) => Some(text[2..].find("*/")? + 4),
        ([b':', b':', ..], _) => Some(2),
        ([b':', ..], _) => Some(word_end(1)),
        ([b'e' | b'E', b'\'', ..], Family::Postgres) => Some(1 + escaped_quotation_bytes(&text[1..])?),
        ([b'\'' | b'"', ..], Family::MySql) => escaped_quotation_bytes(text),
        // A doubled quotation mark is read as two quotations, which comes to the same.
        ([mark @ (b'\'' | b'"' | b'`'), ..], _) => Some(text[1..].find(char::from(*mark))? + 2),
        // A dollar quotation, such as `$tag$text$tag$`.
        ([b'$', ..], Family::Postgres) if text[word_end(1)..].starts_with('$') => {
            let (tag, rest) = text.split_at(word_end(1) + 1);
            Some(rest.find(tag)? + 2 * tag.len())
        }
        ([b'$', ..], Family::Postgres) => Some(word_end(1)),
        _ => Some(word_end(0).max(text.chars().next()?.len_utf8())),
    }
}

/// Returns the length of a quotation in which a backslash escapes the next byte.
fn escaped_quotation_bytes(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let mut index = 1;
    while *bytes.get(index)? != bytes[0] {
        index += if bytes[index] == b'\\' { 2 } else { 1 };
    }
    Some(index + 1)
}
