//! Human-readable output. Control characters are replaced, so that untrusted text cannot inject terminal escapes.

use std::fmt::{Display, Write as _};
use std::io::{self, Write as _};

use forebay_api as api;
use forebay_core::model::escape::{escape_controls, is_control};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use unicode_width::UnicodeWidthStr as _;

/// Length at which table cells are truncated.
const CELL_CHARS_MAX: usize = 60;
/// Placeholder for a missing value.
pub(super) const NONE: &str = "–";

/// Writes text or JSON to standard output. Control characters that are still in it are escaped.
pub(super) fn print(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    // A carriage return would let text overwrite its own line on a terminal. JSON can have one only as whitespace,
    // where an escape would be invalid, so it becomes a space.
    stdout.write_all(escape_controls(&text.replace('\r', " "), "\n").as_bytes())?;
    stdout.flush()
}

/// Writes `value` to standard output as one line of JSON if `json` is set, and `text` otherwise.
pub(super) fn print_as(json: bool, value: &impl serde::Serialize, text: &str) -> io::Result<()> {
    if json { print(&format!("{}\n", serde_json::to_string(value)?)) } else { print(text) }
}

/// Formats a count with its noun, as in `1 event` or `2 events`.
pub(super) fn plural(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// A table whose columns are sized to fit their contents.
pub(super) struct Table<const COLUMNS: usize> {
    rows: Vec<[String; COLUMNS]>,
}

impl<const COLUMNS: usize> Table<COLUMNS> {
    pub(super) fn new(header: [&str; COLUMNS]) -> Self {
        Self { rows: vec![header.map(str::to_owned)] }
    }

    pub(super) fn row(&mut self, cells: [&dyn Display; COLUMNS]) {
        self.rows.push(cells.map(|cell| truncate(&sanitize(&cell.to_string()))));
    }

    pub(super) fn render(&self) -> String {
        let mut widths = [0; COLUMNS];
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.width().max(*width);
            }
        }
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(widths) {
                let _ = write!(line, "{}  ", pad(cell, width));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Formats aligned name-value pairs, skipping those without a value.
pub(super) fn format_fields(pairs: &[(&str, Option<&dyn Display>)]) -> String {
    let width = pairs.iter().map(|(name, _)| name.width()).max().unwrap_or(0);
    let mut text = String::new();
    for (name, value) in pairs {
        if let Some(value) = value {
            let _ = writeln!(text, "{}  {}", pad(name, width), sanitize_indented(&value.to_string(), width + 2));
        }
    }
    text
}

/// Formats headers and a body, which the host may have redacted or truncated.
pub(super) fn format_headers_and_body(headers: &[api::HeaderValue], body: &api::Body) -> String {
    let mut text = String::from("\n");
    for header in headers {
        let value = header.value.as_deref().unwrap_or("(redacted)");
        let _ = writeln!(text, "{}: {}", sanitize(&header.name), sanitize(value));
    }
    if !headers.is_empty() {
        text.push('\n');
    }
    let _ = writeln!(text, "{}", sanitize_multiline(&body.data));
    let encoding = match body.encoding {
        api::Encoding::Utf8 => "",
        api::Encoding::Base64 => ", shown in base64",
    };
    let truncated = if body.truncated { ", truncated" } else { "" };
    let _ = writeln!(text, "({}{encoding}{truncated})", plural(body.bytes, "byte"));
    text
}

/// Formats a generation as `orders@3`.
pub(super) fn format_generation(pack: &PackName, number: GenerationNumber) -> String {
    format!("{pack}@{number}")
}

/// Replaces control characters with U+FFFD.
pub(super) fn sanitize(text: &str) -> String {
    text.chars().map(|character| if is_control(character) { '\u{fffd}' } else { character }).collect()
}

/// Like [`sanitize`], but preserves newlines and tabs.
pub(super) fn sanitize_multiline(text: &str) -> String {
    let is_allowed = |character: char| character == '\n' || character == '\t' || !is_control(character);
    text.chars().map(|character| if is_allowed(character) { character } else { '\u{fffd}' }).collect()
}

/// Like [`sanitize`], but keeps further lines. They are indented, so that they cannot pass for other output.
pub(super) fn sanitize_indented(text: &str, indent: usize) -> String {
    Vec::from_iter(text.lines().map(sanitize)).join(&format!("\n{:indent$}", ""))
}

/// Pads `text` to `width` columns of a terminal, of which a CJK character takes two and a combining accent none.
fn pad(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width - text.width()))
}

fn truncate(text: &str) -> String {
    if text.chars().count() <= CELL_CHARS_MAX {
        return text.to_owned();
    }
    text.chars().take(CELL_CHARS_MAX - 1).chain(std::iter::once('…')).collect()
}

/// Converts a value that may be absent for [`format_fields`].
pub(super) fn optional<T: Display>(value: &Option<T>) -> Option<&dyn Display> {
    value.as_ref().map(|value| value as _)
}

/// Formats a value, or returns `absent` if there is none.
pub(super) fn display_or(value: &Option<impl Display>, absent: &str) -> String {
    value.as_ref().map_or_else(|| absent.to_owned(), ToString::to_string)
}

/// Formats values with `separator` between them.
pub(super) fn join(values: impl IntoIterator<Item: Display>, separator: &str) -> String {
    Vec::from_iter(values.into_iter().map(|value| value.to_string())).join(separator)
}

/// Like [`join`], but returns `None` instead of an empty string.
pub(super) fn join_any(values: impl IntoIterator<Item: Display>, separator: &str) -> Option<String> {
    Some(join(values, separator)).filter(|text| !text.is_empty())
}

/// Keeps only the flag where an error of the API names a parameter and its flag, as in ``pass `pack` (--pack)``.
pub(super) fn with_flags_only(message: &str) -> String {
    let mut text = message.to_owned();
    for parameter in message.split('`') {
        let flag = format!("--{}", parameter.replace('_', "-"));
        text = text.replace(&format!("`{parameter}` ({flag})"), &flag);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameter_with_a_flag_is_shown_as_the_flag() {
        let message = "see `journals_days`, and pass `allow_repeats` (--allow-repeats) (once)";
        assert_eq!(with_flags_only(message), "see `journals_days`, and pass --allow-repeats (once)");
    }

    #[test]
    fn columns_are_aligned_as_a_terminal_shows_them() {
        let mut table = Table::new(["KEY", "N"]);
        for key in ["注文", "😀", "e\u{301}"] {
            table.row([&key, &1]);
        }
        assert_eq!(table.render(), "KEY   N\n注文  1\n😀    1\ne\u{301}     1\n");
        assert_eq!(format_fields(&[("名", Some(&"a\r\nb\x1b")), ("n", Some(&1))]), "名  a\n    b\u{fffd}\nn   1\n");
    }
}
