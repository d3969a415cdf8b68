//! Finds the string literals that may be SQL in the production code of every crate that has statements.
//!
//! Reading the source also finds the statements that no test executes, and those that are sent without `query!`.

use std::fs;
use std::path::Path;

use forebay_testkit::paths::root;
use proc_macro2::{Delimiter, TokenStream, TokenTree};
use sqlparser::keywords::ALL_KEYWORDS;

/// Stand-ins for the arguments of `format!`. Any other argument is replaced by its own name.
const ARGUMENTS: [(&str, &str); 3] = [("", "1"), ("level", "READ COMMITTED"), ("matches", "id = :id")];

/// A statement, a part of one, or text that only looks like one.
pub(super) struct Literal {
    /// The file, relative to `host`.
    pub(super) path: String,
    /// The constant that it defines, or an empty string.
    pub(super) name: String,
    pub(super) text: String,
}

/// What has been found in the files so far.
#[derive(Default)]
struct Found {
    literals: Vec<Literal>,
    /// The first argument of each `query!`: a text, or the name of a constant.
    queried: Vec<String>,
}

pub(super) fn find() -> Vec<Literal> {
    let mut found = Found::default();
    found.read_directory(&root().join("host"));
    found.into_sql()
}

impl Found {
    fn read_directory(&mut self, directory: &Path) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if ["tests", "testing", "target", "node_modules"].iter().any(|name| path.file_stem().unwrap() == *name) {
                continue;
            }
            if path.is_dir() {
                self.read_directory(&path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let source = fs::read_to_string(&path).unwrap();
                let path = path.strip_prefix(root().join("host")).unwrap().to_str().unwrap().replace('\\', "/");
                if path.starts_with("sql/") || path.starts_with("store/") || source.contains("query!(") {
                    let production = source.split("\n#[cfg(test)]\nmod tests {").next().unwrap();
                    self.read_tokens(&path, production.parse().unwrap(), "");
                }
            }
        }
    }

    /// Reads a file or the inside of a pair of brackets. `caller` is the macro that they belong to, if any.
    fn read_tokens(&mut self, path: &str, tokens: TokenStream, caller: &str) {
        let mut before: Vec<String> = Vec::new();
        for token in tokens {
            let is_first_argument = !caller.is_empty() && !before.iter().any(|token| token == ",");
            let last = Vec::from_iter(before[before.len().saturating_sub(6)..].iter().map(String::as_str));
            let mut word = String::new();
            match (&token, &last[..]) {
                // An attribute, such as a doc comment.
                (TokenTree::Group(group), [.., "#"] | [.., "#", "!"]) if group.delimiter() == Delimiter::Bracket => {}
                (TokenTree::Group(group), [.., name, "!"]) => self.read_tokens(path, group.stream(), name),
                (TokenTree::Group(group), _) => self.read_tokens(path, group.stream(), ""),
                (TokenTree::Literal(literal), _) => {
                    let Some(mut text) = unquote(&literal.to_string()) else { continue };
                    if is_first_argument && caller == "format" {
                        text = fill_arguments(&text);
                    }
                    word.clone_from(&text);
                    let name = if let ["const", name, ":", "&", "str", "="] = last[..] { name } else { "" };
                    self.literals.push(Literal { path: path.to_owned(), name: name.to_owned(), text });
                }
                (TokenTree::Ident(_) | TokenTree::Punct(_), _) => word = token.to_string(),
            }
            if is_first_argument && caller == "query" && !word.is_empty() {
                self.queried.push(word.clone());
            }
            before.push(word);
        }
    }

    fn into_sql(mut self) -> Vec<Literal> {
        let is_queried =
            |literal: &Literal| self.queried.contains(&literal.text) || self.queried.contains(&literal.name);
        // A single word is a name or a keyword, or else a statement as plain as `COMMIT`.
        self.literals.retain(|literal| literal.text.trim().contains(char::is_whitespace));
        self.literals.retain(|literal| looks_like_sql(&literal.text) || is_queried(literal));
        self.literals
    }
}

/// Keywords are always in upper case, which tells them from the words of a message.
fn looks_like_sql(text: &str) -> bool {
    let mut words = text.split(|character: char| !character.is_alphanumeric() && character != '_');
    words.clone().any(|word| ["SELECT", "JOIN"].contains(&word))
        || words.find(|word| !word.is_empty()).is_some_and(|first| ALL_KEYWORDS.contains(&first))
}

/// Returns the value of a string literal, or `None` for any other literal. Escapes that SQL has no use for stay.
fn unquote(literal: &str) -> Option<String> {
    if let Some(raw) = literal.strip_prefix('r') {
        return Some(raw.trim_matches('#').strip_prefix('"')?.strip_suffix('"')?.to_owned());
    }
    let mut lines = literal.strip_prefix('"')?.strip_suffix('"')?.split("\\\n");
    let joined = String::from_iter(lines.next().into_iter().chain(lines.map(str::trim_start)));
    Some(joined.replace("\\n", "\n").replace("\\\"", "\""))
}

/// Does what `format!` does with `template`, but with the stand-ins of [`ARGUMENTS`].
fn fill_arguments(template: &str) -> String {
    let protected = template.replace("{{", "\u{1}").replace("}}", "\u{2}");
    let mut text = String::new();
    for (index, part) in protected.split(['{', '}']).enumerate() {
        let stand_in = ARGUMENTS.iter().find(|(name, _)| index % 2 == 1 && *name == part);
        text += stand_in.map_or(part, |(_, value)| value);
    }
    text.replace('\u{1}', "{").replace('\u{2}', "}")
}

#[test]
fn sql_is_found_however_it_is_written() {
    let source = r##"
        /// SELECT a comment
        const PLAIN: &str = "SELECT a \
            FROM t";
        const LOWER: &str = "select 1";
        const LIST: [&str; 2] = [r#"UPDATE "t" SET a = 1"#, "a message that is not SQL"];
        fn run() {
            send(query!(LOWER, value = "plain text").then(query!(", b")), '"');
            execute_raw(format!("INSERT INTO {table} (a) VALUES {{batch}}"), ") AS x JOIN y");
        }"##;
    let mut found = Found::default();
    found.read_tokens("", source.parse().unwrap(), "");
    assert_eq!(
        Vec::from_iter(found.into_sql().into_iter().map(|literal| literal.text)),
        [
            "SELECT a FROM t",
            "select 1",
            "UPDATE \"t\" SET a = 1",
            ", b",
            "INSERT INTO table (a) VALUES {batch}",
            ") AS x JOIN y"
        ]
    );
}
