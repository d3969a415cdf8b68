//! Splits a statement into tokens, and checks its `:parameters` and `{placeholders}` at compile time.
//!
//! The `query!` macro calls [`check`] in the initializer of a static, so a panic here is a compile error. That is why
//! every function is `const`, and uses `while` loops instead of iterators. `translate` uses the same tokenizer at run
//! time.

use crate::codes::{CODES, CONSTANTS};

/// Placeholder for the rows of a *batched* statement, which executes many queries at once. It stands for a table with
/// one row of parameters for each.
pub(crate) const BATCH: &str = "{batch}";

/// Placeholders that depend on the engine. One that ends with a colon takes an argument.
const PLACEHOLDERS: &[&str] =
    &["batch", "union_all", "join", "index:", "indexed_by:", "merge:", "min", "max", "now", "div", "int"];

/// Splits the first token off `text`. The token is empty at the end of the text.
///
/// A token is a word, a `:parameter`, a `{placeholder}`, a quoted string or identifier, or one punctuation mark.
pub(crate) const fn next_token(text: &str) -> (&str, &str) {
    let text = text.trim_ascii_start();
    let bytes = text.as_bytes();
    let mut end = 1;
    match bytes {
        [] => end = 0,
        [b':', b':', ..] => end = 2,
        [opening @ (b'\'' | b'`' | b'{'), ..] => {
            let closing = if *opening == b'{' { b'}' } else { *opening };
            while end < bytes.len() && bytes[end] != closing {
                end += 1;
            }
            assert!(end < bytes.len(), "unclosed quote or brace in SQL");
            end += 1;
        }
        [b':' | b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | 128.., ..] => {
            while end < bytes.len() && matches!(bytes[end], b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | 128..) {
                end += 1;
            }
        }
        _ => {}
    }
    text.split_at(end)
}

/// Returns the name in a `:parameter` token.
pub(crate) const fn parameter(token: &str) -> Option<&str> {
    match token.as_bytes() {
        [b':', b'a'..=b'z', ..] => Some(token.split_at(1).1),
        _ => None,
    }
}

/// Removes the braces or backticks around a token.
pub(crate) const fn unquote(token: &str) -> &str {
    match token.as_bytes() {
        [b'{' | b'`', inner @ .., _] => token.split_at(1).1.split_at(inner.len()).0,
        _ => token,
    }
}

/// Panics unless `names` are exactly the parameters of `text`, and all of its placeholders exist.
pub(crate) const fn check(text: &str, names: &[&str]) {
    // Bit `i` is set once the statement has used `names[i]`.
    let mut used = 0_u64;
    let mut previous = "";
    let mut rest = text;
    while let (token, after) = next_token(rest)
        && !token.is_empty()
    {
        if let Some(name) = parameter(token) {
            used |= 1 << position(names, name);
        } else if let [b'{', ..] = token.as_bytes() {
            check_placeholder(unquote(token));
            if equals(token, BATCH) && (equals(previous, "VALUES") || equals(previous, "IN")) {
                used |= check_columns(text, names);
            }
        }
        (previous, rest) = (token, after);
    }
    if (used.trailing_ones() as usize) < names.len() {
        fail("the statement does not use the parameter ", names[used.trailing_ones() as usize]);
    }
}

/// Checks the parameters of a batched `INSERT` or `DELETE`, which are named after its columns. Returns them as a mask.
///
/// In `INSERT INTO t (a, b) VALUES {batch}` and `DELETE FROM t WHERE a IN {batch}`, no `:parameter` appears. The names
/// are therefore the tokens after `(`, `,` or `WHERE`.
const fn check_columns(mut rest: &str, names: &[&str]) -> u64 {
    let mut previous = "";
    let mut used = 0;
    loop {
        let (token, after) = next_token(rest);
        if equals(token, BATCH) {
            return used;
        }
        if equals(previous, "(") || equals(previous, ",") || equals(previous, "WHERE") {
            used |= 1 << position(names, unquote(token));
        }
        (previous, rest) = (token, after);
    }
}

const fn check_placeholder(name: &str) {
    let mut index = 0;
    while index < PLACEHOLDERS.len() {
        let known = PLACEHOLDERS[index];
        let takes_argument = matches!(known.as_bytes(), [.., b':']) && name.len() > known.len();
        if equals(if takes_argument { name.split_at(known.len()).0 } else { name }, known) {
            return;
        }
        index += 1;
    }
    if constant(name).is_none() {
        fail("unknown placeholder ", name);
    }
}

/// Returns the SQL for a placeholder that is a constant: the stored code of an enum's variant, such as `{ready}`, or a
/// fragment that several statements share.
pub(crate) const fn constant(name: &str) -> Option<&'static str> {
    let mut index = 0;
    while index < CODES.len() + CONSTANTS.len() {
        let (known, sql) = if index < CODES.len() { CODES[index] } else { CONSTANTS[index - CODES.len()] };
        if equals(known, name) {
            return Some(sql);
        }
        index += 1;
    }
    None
}

/// Returns the index of the parameter `name`.
pub(crate) const fn position(names: &[&str], name: &str) -> usize {
    let mut index = 0;
    while index < names.len() {
        if equals(names[index], name) {
            return index;
        }
        index += 1;
    }
    fail("no value is bound to the parameter ", name)
}

/// `==` is not available in constant functions.
const fn equals(left: &str, right: &str) -> bool {
    let mut left = left.as_bytes();
    let mut right = right.as_bytes();
    while let ([first, left_rest @ ..], [second, right_rest @ ..]) = (left, right)
        && *first == *second
    {
        (left, right) = (left_rest, right_rest);
    }
    matches!((left, right), ([], []))
}

/// Panics with `message` followed by `name`. A constant function cannot format more than one argument.
const fn fail(message: &str, name: &str) -> ! {
    let mut buffer = [0; 256];
    let (text, _) = buffer.split_at_mut(message.len() + name.len());
    let (head, tail) = text.split_at_mut(message.len());
    head.copy_from_slice(message.as_bytes());
    tail.copy_from_slice(name.as_bytes());
    match std::str::from_utf8(text) {
        Ok(text) => panic!("{}", text),
        Err(_) => unreachable!(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(text: &'static str, names: &'static [&str]) -> Option<String> {
        std::panic::catch_unwind(|| check(text, names)).err().map(|panic| *panic.downcast().unwrap())
    }

    #[test]
    fn names_must_match_the_statement() {
        assert_eq!(error("SELECT :a, :b::int8, :a, ':c {d}' FROM t {index:i} WHERE s = {ready}", &["b", "a"]), None);
        assert_eq!(error("INSERT INTO t (a, `key`) VALUES {batch} ON CONFLICT (b) DO NOTHING", &["key", "a"]), None);
        assert_eq!(error("DELETE FROM t WHERE a IN {batch}", &["a"]), None);
        assert_eq!(error("SELECT :a, :ab", &["a"]).unwrap(), "no value is bound to the parameter ab");
        assert_eq!(
            error("INSERT INTO t (a, b) VALUES {batch}", &["a"]).unwrap(),
            "no value is bound to the parameter b"
        );
        assert_eq!(error("SELECT :a", &["a", "b"]).unwrap(), "the statement does not use the parameter b");
        assert_eq!(error("SELECT {redy}", &[]).unwrap(), "unknown placeholder redy");
    }
}
