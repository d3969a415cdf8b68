//! Finds the columns that a statement defines for itself: those of derived tables, common table expressions and
//! `JSON_TABLE`s. Through them, a parameter can meet a table's column that it is not written next to.

use serde_json::Value;

use super::syntax::{
    Token, Tokens, follows, leading_name, list, parenthesized, selected_rows, split, starts_with, tail,
};

/// The words after which a query in parentheses can be a table.
const BEFORE_TABLE: [&str; 7] = [",", "AS", "FROM", "JOIN", "LATERAL", "STRAIGHT_JOIN", "UPDATE"];
/// A column of these types asks for a number, as a parameter of the type `integer` does.
const INTEGER_TYPES: [&str; 6] = ["BIGINT", "INT", "INTEGER", "MEDIUMINT", "SMALLINT", "TINYINT"];

/// A column with one expression that supplies it. A union has one of these for each of its parts.
pub(super) struct DerivedColumn {
    /// In lower case.
    pub(super) name: String,
    /// Its index in its table.
    pub(super) position: usize,
    /// The index of the expression's first token.
    pub(super) source: usize,
    pub(super) part: Part,
}

/// What a column takes of its source.
#[derive(Debug, Clone)]
pub(super) enum Part {
    Whole,
    /// The values in a JSON document that are under this key, or all of them if the path names no plain key.
    Json(Option<String>),
}

impl Part {
    /// Returns the texts that this part of `source` can be.
    pub(super) fn of(&self, source: &str) -> Vec<String> {
        let Self::Json(key) = self else { return vec![source.to_owned()] };
        let mut texts = Vec::new();
        let mut pending = Vec::from_iter(serde_json::from_str::<Value>(source).map(|json| (json, key.is_none())));
        while let Some((json, is_selected)) = pending.pop() {
            match json {
                Value::Array(items) => pending.extend(items.into_iter().map(|item| (item, is_selected))),
                Value::Object(fields) => {
                    pending.extend(
                        fields.into_iter().map(|(name, field)| (field, key.as_ref().is_none_or(|key| *key == name))),
                    );
                }
                Value::String(text) if is_selected => texts.push(text),
                Value::Number(number) if is_selected => texts.push(number.to_string()),
                Value::Null | Value::Bool(_) | Value::String(_) | Value::Number(_) => {}
            }
        }
        texts
    }
}

/// Returns the derived columns of a statement, at any depth.
pub(super) fn derived_columns(tokens: Tokens<'_>) -> Vec<DerivedColumn> {
    let mut columns = Vec::new();
    for open in tokens.iter().filter(|token| token.is(&["("])).map(|token| token.index) {
        let (inside, after) = parenthesized(&tokens[open..]);
        if follows(tokens, open, &["JSON_TABLE"]) {
            columns.extend(json_columns(inside));
        } else if follows(tokens, open, &BEFORE_TABLE) && starts_with(inside, &["SELECT", "WITH", "VALUES", "("]) {
            let rows = if starts_with(inside, &["VALUES"]) {
                Vec::from_iter(list(tail(inside)).into_iter().map(|row| list(parenthesized(row).0)))
            } else {
                selected_rows(inside)
            };
            let names = listed_names(&tokens[..open], after).or_else(|| rows.first().cloned()).unwrap_or_default();
            for (position, (item, name)) in rows.iter().flat_map(|row| row.iter().zip(&names).enumerate()) {
                if let Some((first, name)) = item.first().zip(name.last()) {
                    let name = unquoted(name);
                    columns.push(DerivedColumn { name, position, source: first.index, part: Part::Whole });
                }
            }
        }
    }
    columns
}

/// Returns the names in `c (x, y) AS` before a query, or in `AS d (x, y)` after it.
fn listed_names<'a>(before: Tokens<'a>, after: Tokens<'a>) -> Option<Vec<Tokens<'a>>> {
    let names = match before {
        [rest @ .., close, word] if close.is(&[")"]) && word.is(&["AS"]) => {
            &before[rest.iter().rposition(|token| token.depth == close.depth)?..]
        }
        _ if starts_with(after, &["AS"]) => leading_name(tail(after)).1,
        _ if starts_with(after, &["SELECT", "UNION"]) => return None,
        _ => leading_name(after).1,
    };
    starts_with(names, &["("]).then(|| list(parenthesized(names).0))
}

/// Returns the columns in the `arguments` of a `JSON_TABLE`, apart from integers.
fn json_columns(arguments: Tokens<'_>) -> Vec<DerivedColumn> {
    let Some(document) = arguments.first() else { return Vec::new() };
    let mut definitions = list(parenthesized(split(arguments, &["COLUMNS"]).1).0);
    definitions.reverse();
    let mut columns = Vec::new();
    let mut position = 0;
    while let Some(definition) = definitions.pop() {
        let nested = split(tail(definition), &["COLUMNS"]).1;
        if !nested.is_empty() {
            definitions.extend(list(parenthesized(nested).0).into_iter().rev());
            continue;
        }
        if let [name, rest @ ..] = definition
            && let [_, path, ..] = split(rest, &["PATH"]).1
            && !starts_with(rest, &INTEGER_TYPES)
        {
            let key = path.text.trim_matches(['\'', '"']).rsplit_once('.').map(|(_, key)| key);
            let key = key.filter(|key| key.chars().all(|letter| letter.is_alphanumeric() || letter == '_'));
            let part = Part::Json(key.map(str::to_owned));
            columns.push(DerivedColumn { name: unquoted(name), position, source: document.index, part });
        }
        position += 1;
    }
    columns
}

fn unquoted(name: &Token<'_>) -> String {
    name.text.trim_matches(['`', '\'', '"']).to_lowercase()
}
