//! Keeps untrusted text from forging lines in a log, or controlling a terminal.

use std::fmt::Write;

/// Returns `true` if a terminal or a log viewer acts on `character`, by starting a line or reordering one for example.
pub fn is_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces each line feed with `line_break`, and writes other control characters except tabs as `\uXXXX`.
///
/// JSON keeps its value, unless it has a carriage return between its tokens.
pub fn escape_controls(text: &str, line_break: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => escaped.push_str(line_break),
            _ if character == '\t' || !is_control(character) => escaped.push(character),
            _ => {
                let _ = write!(escaped, "\\u{:04x}", u32::from(character));
            }
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_cannot_forge_a_line_or_control_a_terminal() {
        for (text, expected) in [
            ("a\tb\nc", "a\tb|c"),
            ("\r\u{1b}[2J\u{9b}", r"\u000d\u001b[2J\u009b"),
            ("\u{2028}\u{202e}\u{2066}\u{2069}", r"\u2028\u202e\u2066\u2069"),
        ] {
            assert_eq!(escape_controls(text, "|"), expected);
        }
    }
}
