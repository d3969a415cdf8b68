//! Encodes values as literals for the MySQL family. This is the only place where data becomes SQL text.
//!
//! The store sends many statements in one round trip, which MySQL's protocol does not allow for prepared statements.
//! Values therefore cannot be bound.
//!
//! The price is that the server parses every statement, that blobs grow by a third, and that its statement logs can
//! contain data.
//!
//! Invariant: a literal is printable ASCII, and data is copied into it only if [`is_plain`] holds. Every other byte is
//! written as hex or base64. No value can therefore end its literal, whatever the session's `sql_mode` or character
//! set.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use data_encoding::HEXLOWER;

use crate::values::Value;

/// Blobs up to this size, which includes all keys, are hex constants. Longer ones use the more compact base64.
const HEX_BYTES_MAX: usize = 64;

/// Returns `true` if `byte` stands for itself inside single quotes on every server.
fn is_plain(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && byte != b'\'' && byte != b'\\'
}

/// Appends `value` as a MySQL literal.
pub(crate) fn push(sql: &mut String, value: &Value) {
    match value {
        Value::Null(_) => sql.push_str("NULL"),
        Value::Integer(number @ 0..) => sql.push_str(&number.to_string()),
        Value::Integer(number) => sql.extend(["(", &number.to_string(), ")"]),
        Value::Text(text) if text.bytes().all(is_plain) => sql.extend(["'", text, "'"]),
        // Other text is written as a binary string too. Giving it an explicit collation instead would override that of
        // a binary column, and comparisons would then ignore trailing spaces.
        Value::Text(text) => push_hex(sql, text.as_bytes()),
        Value::Blob(bytes) if bytes.len() <= HEX_BYTES_MAX => push_hex(sql, bytes),
        Value::Blob(bytes) => {
            sql.push_str("FROM_BASE64('");
            BASE64.encode_string(bytes, sql);
            sql.push_str("')");
        }
    }
}

fn push_hex(sql: &mut String, bytes: &[u8]) {
    sql.push_str("_binary X'");
    HEXLOWER.encode_append(bytes, sql);
    sql.push('\'');
}
