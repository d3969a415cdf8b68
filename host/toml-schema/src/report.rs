//! Collects problems and attributes them to a line, an environment variable or a flag.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use serde::de::DeserializeOwned;
use serde_json::Value;
use toml::de::{DeTable, DeValue};

/// Maximum number of problems listed for one document.
const PROBLEMS_MAX: usize = 50;
/// Paths are truncated to this length, which bounds the memory that a hostile document can use.
const PATH_CHARS_MAX: usize = 200;
/// No message cuts a value that it quotes to less than this.
const TRUNCATED_CHARS_MIN: usize = 40;

/// The problems found in a document, and the source of each key. Keys are paths such as `routes[0].verify`.
#[derive(Debug, Clone, Default)]
pub struct Report {
    file: String,
    sources: BTreeMap<String, Source>,
    problems: Vec<(Source, Problem)>,
}

/// One problem in a document.
#[derive(Debug, Clone)]
pub struct Problem {
    /// Path of the offending key, if there is one.
    pub key: Option<String>,
    /// What is wrong, phrased to follow the key.
    pub reason: String,
}

impl Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.key {
            Some(key) => write!(f, "`{key}` {}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Line(usize),
    Override(String),
    Unknown,
}

impl Report {
    /// Parses the TOML `text` of `file`. Returns `None` after reporting a syntax error.
    pub fn parse_toml(&mut self, file: &str, text: &str) -> Option<Value> {
        self.file = file.to_owned();
        let newlines: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let line_at = |offset: usize| Source::Line(newlines.partition_point(|newline| *newline < offset) + 1);
        match DeTable::parse(text) {
            Ok(table) => Some(self.convert("", &DeValue::Table(table.into_inner()), &line_at)),
            Err(error) => {
                let offset = error.span().map_or(0, |span| span.start);
                let line = text.split('\n').nth(newlines.partition_point(|newline| *newline < offset));
                let hint = line.unwrap_or_default().chars().find_map(describe_pasted).unwrap_or_default();
                let problem = Problem { key: None, reason: format!("{}{hint}", error.message()) };
                self.problems.push((line_at(offset), problem));
                None
            }
        }
    }

    /// Converts TOML to JSON. Floats, dates and overflowing integers become `null`, which no key accepts.
    fn convert(&mut self, path: &str, value: &DeValue<'_>, line_at: &impl Fn(usize) -> Source) -> Value {
        let mut child = |path: String, offset: usize, value: &DeValue<'_>| {
            self.sources.insert(path.clone(), line_at(offset));
            self.convert(&path, value, line_at)
        };
        match value {
            DeValue::String(text) => text.to_string().into(),
            DeValue::Boolean(flag) => (*flag).into(),
            DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix()).ok().into(),
            DeValue::Float(_) | DeValue::Datetime(_) => Value::Null,
            DeValue::Array(items) => {
                let items = items.iter().enumerate();
                items
                    .map(|(index, item)| child(format!("{path}[{index}]"), item.span().start, item.get_ref()))
                    .collect()
            }
            DeValue::Table(table) => {
                let entries = table.iter().map(|(key, value)| (key.get_ref(), key.span().start, value.get_ref()));
                entries.map(|(key, offset, value)| (key.to_string(), child(join(path, key), offset, value))).collect()
            }
        }
    }

    /// Records that the key at `path` was set by `source`, such as a flag, rather than by the file.
    pub fn set_source(&mut self, path: &str, source: String) {
        self.sources.insert(path.to_owned(), Source::Override(source));
    }

    /// Returns `true` if the key at `path` was set by something other than the file.
    pub fn is_overridden(&self, path: &str) -> bool {
        matches!(self.sources.get(path), Some(Source::Override(_)))
    }

    /// Deserializes a validated document. Returns `None` after reporting an error.
    pub fn deserialize<T: DeserializeOwned>(&mut self, document: Value) -> Option<T> {
        let result = serde_path_to_error::deserialize(document);
        result.map_err(|error| self.reject(&error.path().to_string(), error.inner())).ok()
    }

    /// Reports a problem with the key at `path`. A key that is not set is attributed to its table.
    pub fn reject(&mut self, path: &str, reason: impl Display) {
        let parents = path.rmatch_indices(['.', '[']).map(|(end, _)| &path[..end]);
        let source = [path].into_iter().chain(parents).find_map(|path| self.sources.get(path));
        let problem = Problem { key: Some(path.to_owned()), reason: reason.to_string() };
        self.problems.push((source.cloned().unwrap_or(Source::Unknown), problem));
    }

    /// Reports a problem that does not belong to a key.
    pub fn push(&mut self, reason: String) {
        self.problems.push((Source::Unknown, Problem { key: None, reason }));
    }

    /// Makes the problems so far refer to the strings of `document` by position instead of quoting them.
    ///
    /// A secret can be pasted into any key, and nothing about it has to look like one.
    pub fn unquote(&mut self, document: &Value) {
        self.unquote_at("", document, "the value");
    }

    fn unquote_at(&mut self, path: &str, value: &Value, position: &str) {
        match value {
            Value::String(text) => {
                for (_, Problem { key, reason }) in &mut self.problems {
                    if key.as_ref().is_some_and(|key| path.starts_with(key)) {
                        *reason = replace_quote(reason, text, position);
                    }
                }
            }
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.unquote_at(&format!("{path}[{index}]"), item, &format!("entry {}", index + 1));
                }
            }
            Value::Object(table) => {
                for (key, value) in table {
                    self.unquote_at(&join(path, key), value, "the value");
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Returns `true` if no problem has been reported.
    pub fn is_ok(&self) -> bool {
        self.problems.is_empty()
    }

    /// Returns the number of problems reported so far.
    pub(crate) fn problem_count(&self) -> usize {
        self.problems.len()
    }

    /// Returns `true` if there are as many problems as [`Self::into_messages`] lists.
    pub(crate) fn is_full(&self) -> bool {
        self.problems.len() >= PROBLEMS_MAX
    }

    /// Returns the problems without their sources.
    pub fn into_problems(self) -> impl Iterator<Item = Problem> {
        self.problems.into_iter().map(|(_, problem)| problem)
    }

    /// Returns one message per problem, in source order.
    pub fn into_messages(mut self) -> Vec<String> {
        self.problems.sort_by(|left, right| left.0.cmp(&right.0));
        let omitted = self.problems.len().saturating_sub(PROBLEMS_MAX);
        let messages = self.problems.into_iter().take(PROBLEMS_MAX).map(|(source, problem)| match source {
            Source::Line(line) => format!("{} line {line}: {problem}", self.file),
            Source::Override(source) => format!("{source}: {problem}"),
            Source::Unknown => problem.to_string(),
        });
        messages.chain((omitted > 0).then(|| format!("and {omitted} more"))).collect()
    }
}

/// Replaces `text` in backticks with `position`. A long text may have been quoted without its end.
fn replace_quote(reason: &str, text: &str, position: &str) -> String {
    let starts = text.char_indices().map(|(end, _)| &text[..end]).skip(TRUNCATED_CHARS_MIN);
    let mut quotes = starts.take_while(|start| reason.contains(start)).chain([text]).map(|start| format!("`{start}`"));
    match quotes.find(|quote| reason.contains(quote)) {
        Some(quote) => reason.replace(&quote, position),
        None => reason.to_owned(),
    }
}

/// Returns the path of `key` in the table at `path`.
pub(crate) fn join(path: &str, key: &str) -> String {
    let separator = (!path.is_empty()).then_some('.');
    path.chars().chain(separator).chain(key.chars()).take(PATH_CHARS_MAX).collect()
}

/// Describes a character that text from a web page brings along, and that the reader of a syntax error cannot see.
fn describe_pasted(character: char) -> Option<String> {
    let kind = match character {
        '‘' | '’' | '“' | '”' => "a curly quote",
        '\u{200b}' | '\u{2060}' => "an invisible character",
        _ if character.is_whitespace() && !character.is_ascii() => "a special space",
        _ => return None,
    };
    Some(format!(" (the line has {kind}, U+{:04X})", u32::from(character)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_error_points_at_a_pasted_character() {
        for (line, expected) in [
            ("name\u{a0}= 'a'", Some("a special space, U+00A0)")),
            ("name = “a”", Some("a curly quote, U+201C)")),
            ("\u{200b}name = 'a'", Some("an invisible character, U+200B)")),
            ("name = Zoë", None),
        ] {
            let mut report = Report::default();
            assert_eq!(report.parse_toml("a.toml", &format!("# “Other”\n{line}\n")), None);
            let message = report.into_messages().concat();
            assert_eq!(message.split_once(" (the line has ").map(|(_, hint)| hint), expected, "{message}");
        }
    }
}
