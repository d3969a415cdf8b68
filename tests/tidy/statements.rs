//! SQL statements must refer to enum values by name through `sql!`. The numeric codes are defined only in
//! `host/sql/src/codes.rs`.

use super::source::{assert_no_findings, production_files};

/// Columns that store enum codes.
const COLUMNS: [&str; 4] = ["state", "work_type", "queue_class", "kind"];
/// Comparison and assignment operators to check.
const OPERATORS: [&str; 4] = [" = ", " < ", " <> ", " IN ("];

#[test]
fn sql_has_no_literal_enum_codes() {
    let mut findings = Vec::new();
    for file in production_files("host/store/").into_iter().chain(production_files("host/sql/")) {
        for (index, line) in file.production().lines().enumerate() {
            if !line.trim_start().starts_with("//") && has_literal_code(line) {
                findings.push(format!("{}:{}: {}", file.path, index + 1, line.trim()));
            }
        }
    }
    assert_no_findings(findings, "replace these numeric codes with `sql!` placeholders:");
}

fn has_literal_code(line: &str) -> bool {
    let patterns = COLUMNS.iter().flat_map(|column| OPERATORS.map(|operator| format!("{column}{operator}")));
    patterns.into_iter().any(|pattern| {
        line.match_indices(&pattern)
            .any(|(start, _)| line[start + pattern.len()..].starts_with(|next: char| next.is_ascii_digit()))
    })
}
