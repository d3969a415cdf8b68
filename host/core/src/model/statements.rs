//! The SQL statements of a generation, and which of them may run.
//!
//! A pack defines statements in its manifest, and its flows call them by name on the operator's databases.
//!
//! A statement runs if an admin has approved it, or while its destination lists its pack in `trusted_packs`. Trust is
//! never recorded as an approval. If an operator withdraws it, every statement that no admin has read and approved
//! therefore stops running.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};
use utoipa::ToSchema;

use super::destination::Destinations;
use super::names::{DestinationName, PackName};
use super::pack::Manifest;
use super::sql::StatementSpec;

/// Number of characters of a line that fit a narrow terminal, beside the margin.
const LINE_WIDTH: usize = 76;
/// The margin of the rest of a longer line, and the number of characters that fit beside it.
const CONTINUATION: &str = "  (same line) ";
const CONTINUATION_WIDTH: usize = 66;

/// A statement that a pack defines. An approval covers all of it, and holds for that pack alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PackStatement {
    /// The destination on which it runs.
    pub destination: DestinationName,
    /// The name by which flows call it.
    pub name: String,
    /// Its text and its other keys.
    pub definition: StatementSpec,
}

/// What is stored of a generation's statements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerationStatements {
    approved: Vec<PackStatement>,
    unapproved: Vec<PackStatement>,
}

/// The statements of a generation that may not run until an admin approves them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingApproval {
    /// The value to pass as `approve`. It stands for exactly these statements of this pack.
    pub digest: String,
    /// The statements that are new or have changed.
    pub statements: Vec<PackStatement>,
}

impl GenerationStatements {
    /// Returns the statements of a manifest, none of which is approved.
    pub fn of(manifest: &Manifest) -> Self {
        let mut unapproved = Vec::new();
        for declared in &manifest.destinations {
            for (name, definition) in &declared.statements {
                let destination = declared.name.clone();
                unapproved.push(PackStatement { destination, name: name.clone(), definition: definition.clone() });
            }
        }
        Self { approved: Vec::new(), unapproved }
    }

    /// Returns `true` if the generation has no statements.
    pub fn is_empty(&self) -> bool {
        self.approved.is_empty() && self.unapproved.is_empty()
    }

    /// Returns the statements that run on `destination`.
    pub fn on<'a>(&'a self, destination: &'a DestinationName) -> impl Iterator<Item = &'a PackStatement> {
        self.approved.iter().chain(&self.unapproved).filter(move |statement| statement.destination == *destination)
    }

    /// Returns the destinations on which the statements use each scope of business keys.
    pub fn key_scopes(&self) -> BTreeMap<String, BTreeSet<DestinationName>> {
        let mut scopes = BTreeMap::<String, BTreeSet<DestinationName>>::new();
        for PackStatement { destination, definition, .. } in self.approved.iter().chain(&self.unapproved) {
            if let Some(scope) = &definition.key_scope {
                scopes.entry(scope.clone()).or_default().insert(destination.clone());
            }
        }
        scopes
    }

    /// Returns the statements that an admin has approved.
    pub fn approved(&self) -> &[PackStatement] {
        &self.approved
    }

    /// Approves each statement that is among `statements`.
    pub fn approve(&mut self, statements: &[PackStatement]) {
        self.approved.extend(self.unapproved.extract_if(.., |statement| statements.contains(statement)));
    }

    /// Returns what an admin has yet to approve, if anything. A destination that does not exist trusts no pack.
    pub fn pending(&self, pack: &PackName, destinations: &Destinations) -> Option<PendingApproval> {
        let mut statements = Vec::new();
        for statement in &self.unapproved {
            let target = destinations.get(&statement.destination).and_then(|destination| destination.sql());
            if !target.is_some_and(|target| target.trusted_packs.contains(pack)) {
                statements.push(statement.clone());
            }
        }
        if statements.is_empty() {
            return None;
        }
        let digest = Sha256::digest(json!([pack, statements]).to_string());
        Some(PendingApproval { digest: digest.iter().map(|byte| format!("{byte:02x}")).collect(), statements })
    }
}

/// Shows each statement with all of its settings, for an admin to review.
///
/// The pack's author may want to mislead the reviewer. The SQL therefore has a margin, so that it cannot pass for other
/// output.
impl fmt::Display for PendingApproval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for PackStatement { destination, name, definition } in &self.statements {
            writeln!(f, "  [statements.{destination}.{name}]")?;
            for (key, value) in json!(definition).as_object().into_iter().flatten() {
                if key != "sql" {
                    writeln!(f, "  {key} = {}", escape(&value.to_string()))?;
                }
            }
            for line in definition.sql.lines() {
                write_line(f, &escape(line))?;
            }
        }
        Ok(())
    }
}

/// Returns `text` in printable ASCII. Any other character could be invisible, or look like the end of a comment.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        match character {
            ' '..='~' => escaped.push(character),
            '\t' => escaped.push_str("    "),
            _ => escaped.extend(character.escape_unicode()),
        }
    }
    escaped
}

/// Writes a line of ASCII. If the terminal were to wrap a comment, the rest of that could pass for a line that runs.
fn write_line(f: &mut fmt::Formatter<'_>, line: &str) -> fmt::Result {
    let may_have_comment = line.contains("--") || line.contains('#');
    let width = if may_have_comment { line.len().min(LINE_WIDTH) } else { line.len() };
    let (first, rest) = line.split_at(width);
    writeln!(f, "  | {first}")?;
    for part in rest.as_bytes().chunks(CONTINUATION_WIDTH) {
        writeln!(f, "{CONTINUATION}{}", String::from_utf8_lossy(part))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn statement(destination: &str, name: &str, definition: Value) -> PackStatement {
        serde_json::from_value(json!({"destination": destination, "name": name, "definition": definition})).unwrap()
    }

    #[test]
    fn comment_cannot_pass_for_a_condition() {
        let show = |sql: &str| {
            let statements = vec![statement("db", "get", json!({"sql": sql}))];
            PendingApproval { digest: String::new(), statements }.to_string()
        };
        let shown = show("SELECT s FROM t /* a *\u{200b}/ WHERE tenant = :tenant -- */");
        assert!(shown.contains(r"/* a *\u{200b}/ WHERE"), "{shown}");
        let shown = show(&format!("{:76}  | WHERE tenant = :tenant", "SELECT s FROM t -- own rows"));
        assert!(shown.ends_with("\n  (same line)   | WHERE tenant = :tenant\n"), "{shown}");
    }

    #[test]
    fn approval_covers_the_destination_the_name_and_every_key() {
        let sql = "SELECT :id";
        let original = statement("db", "get", json!({"sql": sql}));
        let pending = |pack: &str, statement: &PackStatement, approved: &[PackStatement]| {
            let mut statements = GenerationStatements { approved: Vec::new(), unapproved: vec![statement.clone()] };
            statements.approve(approved);
            statements.pending(&pack.parse().unwrap(), &Destinations::default()).map(|pending| pending.digest)
        };
        let approved = [original.clone()];
        assert_eq!(pending("p", &original, &approved), None);
        let digest = pending("p", &original, &[]).unwrap();
        assert_ne!(pending("other", &original, &[]).unwrap(), digest);
        for changed in [
            statement("other", "get", json!({"sql": sql})),
            statement("db", "other", json!({"sql": sql})),
            statement("db", "get", json!({"sql": "SELECT :id + 1"})),
            statement("db", "get", json!({"sql": sql, "key": ["id"]})),
            statement("db", "get", json!({"sql": sql, "types": {"id": "text"}})),
        ] {
            assert_ne!(pending("p", &changed, &approved).unwrap(), digest, "{changed:?}");
        }
    }
}
