//! Finds the clauses of a statement for the MySQL family, for the checks that its server cannot make.
//!
//! The server has already parsed the statement, so this only looks for keywords outside parentheses. It never panics,
//! and returns empty parts for what it does not understand.

use forebay_core::model::sql::tokens::token_bytes;
use forebay_core::model::sql::{Family, ValueType};

use crate::destination::Statement;

/// The words that can be between a verb and its first table.
const MODIFIERS: [&str; 5] = ["LOW_PRIORITY", "DELAYED", "HIGH_PRIORITY", "IGNORE", "INTO"];

/// A word, a quotation or a single other character.
#[derive(Clone, Copy)]
pub(super) struct Token<'a> {
    /// For a placeholder, this is a literal that can take its place.
    pub(super) text: &'a str,
    /// Its index among the statement's tokens.
    pub(super) index: usize,
    /// The number of parentheses around it. A parenthesis does not count itself.
    pub(super) depth: usize,
    /// The index of the placeholder, if it is one.
    pub(super) placeholder: Option<usize>,
    follows_space: bool,
    follows_dot: bool,
}

pub(super) type Tokens<'a> = &'a [Token<'a>];

impl Token<'_> {
    /// Returns `true` if this is one of these keywords or characters.
    pub(super) fn is(&self, words: &[&str]) -> bool {
        !self.follows_dot && words.iter().any(|word| self.text.eq_ignore_ascii_case(word))
    }

    /// Returns `true` if this can be a name, or a part of one.
    fn is_name(&self) -> bool {
        let is_letter = |first: char| first.is_ascii_alphanumeric() || "_$`".contains(first) || !first.is_ascii();
        self.placeholder.is_none() && self.text.starts_with(is_letter)
    }

    /// Returns `true` if this and the `next` token belong to one name, which may be qualified.
    fn continues_with(&self, next: &Self) -> bool {
        next.follows_dot || next.text == "." || (self.is_name() && next.is_name() && !next.follows_space)
    }
}

/// Returns the tokens of a statement, without its spaces and comments.
pub(super) fn tokenize(statement: &Statement) -> Vec<Token<'_>> {
    let mut tokens: Vec<Token<'_>> = Vec::new();
    let mut rest = statement.sql.as_str();
    let mut depth = 0_usize;
    let mut follows_space = false;
    while let Some(bytes) = token_bytes(rest, Family::MySql) {
        let placeholder = statement.offsets.binary_search(&(statement.sql.len() - rest.len())).ok();
        let mut text;
        (text, rest) = rest.split_at(bytes);
        if text.trim_ascii().is_empty() || ["--", "#", "/*"].iter().any(|start| text.starts_with(start)) {
            follows_space = true;
            continue;
        }
        if let Some(index) = placeholder {
            // `LIMIT` does not take null.
            text = if statement.types[&statement.parameters[index]] == ValueType::Integer { " 1 " } else { " NULL " };
        }
        depth = depth.saturating_sub(usize::from(text == ")"));
        let follows_dot = tokens.last().is_some_and(|last| last.text == ".");
        tokens.push(Token { text, index: tokens.len(), depth, placeholder, follows_space, follows_dot });
        depth += usize::from(text == "(");
        follows_space = false;
    }
    tokens
}

/// Turns tokens into text again.
pub(super) fn render(tokens: &[Token<'_>]) -> String {
    let parts = tokens.iter().flat_map(|token| [if token.follows_space { " " } else { "" }, token.text]);
    String::from_iter(parts).trim_ascii().to_owned()
}

pub(super) fn starts_with(tokens: Tokens<'_>, words: &[&str]) -> bool {
    tokens.first().is_some_and(|first| first.is(words))
}

/// Returns `true` if the token before `index` is one of `words`.
pub(super) fn follows(tokens: Tokens<'_>, index: usize, words: &[&str]) -> bool {
    tokens[..index].last().is_some_and(|token| token.is(words))
}

/// Returns the tokens after the first.
pub(super) fn tail(tokens: Tokens<'_>) -> Tokens<'_> {
    tokens.get(1..).unwrap_or_default()
}

/// Splits before the first of `words` that is outside parentheses, or else at the end.
pub(super) fn split<'a>(tokens: Tokens<'a>, words: &[&str]) -> (Tokens<'a>, Tokens<'a>) {
    let index = tokens.iter().position(|token| token.depth == tokens[0].depth && token.is(words));
    tokens.split_at(index.unwrap_or(tokens.len()))
}

/// Splits at the commas outside parentheses.
pub(super) fn list(tokens: Tokens<'_>) -> Vec<Tokens<'_>> {
    let items = tokens.split(|token| token.depth == tokens[0].depth && token.is(&[","]));
    items.filter(|item| !item.is_empty()).collect()
}

/// Returns what is inside the first parentheses, and what follows them.
pub(super) fn parenthesized(tokens: Tokens<'_>) -> (Tokens<'_>, Tokens<'_>) {
    let (opened, closed) = split(split(tokens, &["("]).1, &[")"]);
    (tail(opened), tail(closed))
}

/// Returns the name, such as `app.item`, that `tokens` start with after any [`MODIFIERS`], and what follows it.
pub(super) fn leading_name(mut tokens: Tokens<'_>) -> (Tokens<'_>, Tokens<'_>) {
    while starts_with(tokens, &MODIFIERS) {
        tokens = tail(tokens);
    }
    if !tokens.first().is_some_and(Token::is_name) {
        return (&[], tokens);
    }
    tokens.split_at(1 + tokens.windows(2).take_while(|pair| pair[0].continues_with(&pair[1])).count())
}

/// Returns the name that `tokens` end with.
pub(super) fn trailing_name(tokens: Tokens<'_>) -> Tokens<'_> {
    if !tokens.last().is_some_and(Token::is_name) {
        return &[];
    }
    let others = tokens.windows(2).rev().take_while(|pair| pair[0].continues_with(&pair[1])).count();
    &tokens[tokens.len() - 1 - others..]
}

/// Returns the parts of a name from the last to the first, in lower case and without quotation marks.
pub(super) fn name_parts(name: Tokens<'_>) -> impl Iterator<Item = String> {
    name.rsplit(|token| token.text == ".").map(|part| render(part).replace('`', "").to_lowercase())
}

/// The parts of an `INSERT` or `REPLACE`.
pub(super) struct Insert<'a> {
    pub(super) table: Tokens<'a>,
    /// Empty if the rows have all columns of the table.
    pub(super) columns: Vec<Tokens<'a>>,
    /// The expressions of each row of values, or of each `SELECT` of the `query`.
    pub(super) rows: Vec<Vec<Tokens<'a>>>,
    /// Empty unless the rows come from a query.
    pub(super) query: Tokens<'a>,
    /// The name by which `updates` refer to the new row, if there is one.
    pub(super) alias: Tokens<'a>,
    /// The clause `ON DUPLICATE KEY UPDATE`, if there is one.
    pub(super) updates: Tokens<'a>,
}

impl<'a> Insert<'a> {
    /// Returns `None` for a statement of another kind.
    pub(super) fn parse(tokens: Tokens<'a>) -> Option<Self> {
        if !starts_with(tokens, &["INSERT", "REPLACE"]) {
            return None;
        }
        let (table, mut rest) = leading_name(tail(tokens));
        if starts_with(rest, &["PARTITION"]) {
            rest = parenthesized(rest).1;
        }
        let mut columns = Vec::new();
        if starts_with(rest, &["("]) && !starts_with(tail(rest), &["SELECT", "WITH", "("]) {
            columns = list(parenthesized(rest).0);
            rest = parenthesized(rest).1;
        }
        rest = split(rest, &["RETURNING"]).0;
        let on_duplicate = rest.windows(2).position(|pair| pair[0].is(&["ON"]) && pair[1].is(&["DUPLICATE"]));
        let (source, updates) = rest.split_at(on_duplicate.unwrap_or(rest.len()));
        let mut insert = Self { table, columns, rows: Vec::new(), query: &[], alias: &[], updates };
        if !starts_with(source, &["VALUES", "VALUE", "SET"]) {
            insert.query = source;
            insert.rows = selected_rows(source);
            return Some(insert);
        }
        let (values, alias) = split(tail(source), &["AS"]);
        insert.alias = leading_name(tail(alias)).0;
        if starts_with(source, &["SET"]) {
            let assignments = list(values).into_iter().map(|assignment| split(assignment, &["="]));
            let row;
            (insert.columns, row) = assignments.map(|(column, value)| (column, tail(value))).unzip();
            insert.rows.push(row);
        } else {
            insert.rows.extend(list(values).into_iter().map(|row| list(parenthesized(row).0)));
        }
        Some(insert)
    }
}

/// Returns the expressions that a query selects. A union has several rows of them.
pub(super) fn selected_rows(mut query: Tokens<'_>) -> Vec<Vec<Tokens<'_>>> {
    let mut rows = Vec::new();
    while !query.is_empty() {
        let (mut part, rest) = split(query, &["UNION"]);
        while starts_with(part, &["ALL", "DISTINCT", "("]) {
            part = if starts_with(part, &["("]) { parenthesized(part).0 } else { tail(part) };
        }
        let mut selected = tail(split(part, &["SELECT"]).1);
        if starts_with(selected, &["ALL", "DISTINCT"]) {
            selected = tail(selected);
        }
        rows.push(list(split(selected, &["FROM", "WHERE", "GROUP", "ORDER", "LIMIT"]).0));
        query = tail(rest);
    }
    rows
}

/// Returns a statement in which the parameter `:n` is an integer, and `:a` and `:b` are text.
#[cfg(test)]
pub(super) fn example(sql: &str) -> Statement {
    let types = [("n", ValueType::Integer), ("a", ValueType::Text), ("b", ValueType::Text)];
    let types = types.into_iter().map(|(name, kind)| (name.to_owned(), kind)).collect();
    let spec = forebay_core::model::sql::StatementSpec { sql: sql.to_owned(), types, ..Default::default() };
    Statement::parse("s", &spec, Family::MySql).unwrap()
}
