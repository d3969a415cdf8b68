//! Validates a statement that a pack declares for a SQL destination, and replaces its named `:parameters` with the
//! server's placeholders.
//!
//! This needs no connection, and only tokenizes the text far enough to skip quotations and comments. The host binds
//! `:tenant` itself, so that a flow cannot act as another tenant.

use std::collections::BTreeMap;

use forebay_core::model::sql::tokens::{is_word, token_bytes};
use forebay_core::model::sql::{Family, StatementSpec, ValueType};

/// The parameters that the host binds.
pub(super) const TENANT: &str = "tenant";
pub(super) const CONNECTION: &str = "connection";

/// The words that a statement may start with. Any other statement could end the transaction, and so commit a write
/// without the record that keeps a retry from repeating it.
const VERBS: [&str; 7] = ["SELECT", "INSERT", "UPDATE", "DELETE", "WITH", "MERGE", "REPLACE"];

/// A statement in the form in which its server takes it.
#[derive(Debug)]
pub struct Statement {
    pub(super) name: String,
    pub(super) sql: String,
    /// The name of each placeholder. For MySQL, a name occurs as often as in the text.
    pub(super) parameters: Vec<String>,
    /// For MySQL, the position of each placeholder in `sql`.
    pub(super) offsets: Vec<usize>,
    /// See [`StatementSpec::binds_connection`].
    pub(super) binds_connection: bool,
    /// The names of the parameters that form the business key.
    pub(super) key: Vec<String>,
    /// What the business key identifies. Statements with the same scope share their keys. Set exactly if there is a
    /// key.
    pub(super) key_scope: Option<String>,
    /// Whether the call is refused if a row of parameters changes nothing.
    pub(super) must_change: bool,
    /// For MySQL, the declared types of parameters and result columns. PostgreSQL infers them.
    pub(super) types: BTreeMap<String, ValueType>,
}

/// What is wrong with a statement. The message follows its name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidStatement {
    #[error("must have a name of 1 to 63 letters, digits, `_` and `-`")]
    Name,
    #[error("must be one statement that starts with one of {}", VERBS.join(", "))]
    Verb,
    #[error("has a quotation or a comment that does not end")]
    Unterminated,
    #[error("must have no comment that contains `/*` or starts with `/*!`, because servers do not simply skip those")]
    ActiveComment,
    #[error("must name its parameters, as in `:id`")]
    Positional,
    #[error("has `:{0}`, which the flow would supply: write `:tenant` for the tenant, or choose another name")]
    FalseTenant(String),
    #[error("has `{0}` in its `key`, but no parameter `:{0}`")]
    UnknownKey(String),
    #[error(
        "needs both `key` and `key_scope`, or neither: the scope says what the key identifies in 1 to 63 letters, \
         digits, `_` and `-`, as in `key_scope = \"stripe-payment\"`"
    )]
    KeyScope,
    #[error(
        "needs the type of `:{0}`, because MySQL would silently convert a wrong value: add e.g. \
         `types = {{ {0} = \"text\" }}`, or `integer` for a numeric column"
    )]
    Untyped(String),
    #[error(
        "cannot have `types`, because PostgreSQL infers them: where it does not, write a cast such as `:id::bigint`"
    )]
    NeedlessTypes,
}

impl Statement {
    /// Validates a statement as far as that is possible without its server.
    ///
    /// # Errors
    ///
    /// Returns the first problem.
    pub fn parse(name: &str, spec: &StatementSpec, family: Family) -> Result<Self, InvalidStatement> {
        if !is_name(name) {
            return Err(InvalidStatement::Name);
        }
        let is_key_valid = match &spec.key_scope {
            Some(scope) => is_name(scope) && !spec.key.is_empty(),
            None => spec.key.is_empty(),
        };
        if !is_key_valid {
            return Err(InvalidStatement::KeyScope);
        }
        if family == Family::Postgres && !spec.types.is_empty() {
            return Err(InvalidStatement::NeedlessTypes);
        }
        let mut statement = Self {
            name: name.to_owned(),
            sql: String::new(),
            parameters: Vec::new(),
            offsets: Vec::new(),
            binds_connection: spec.binds_connection,
            key: spec.key.clone(),
            key_scope: spec.key_scope.clone(),
            must_change: spec.must_change,
            types: spec.types.clone(),
        };
        let mut verb = None;
        let mut rest = spec.sql.trim_end().trim_end_matches(';');
        while !rest.is_empty() {
            let token;
            (token, rest) = rest.split_at(token_bytes(rest, family).ok_or(InvalidStatement::Unterminated)?);
            match token.as_bytes() {
                b";" => return Err(InvalidStatement::Verb),
                // MySQL, MariaDB and TiDB execute what is in such comments, so it would escape these checks.
                [b'/', b'*', b'!', ..] | [b'/', b'*', b'M' | b'T', b'!', ..] => {
                    return Err(InvalidStatement::ActiveComment);
                }
                // PostgreSQL nests comments and MySQL does not, so they would disagree about where this one ends.
                [b'/', b'*', ..] if token[2..].contains("/*") => return Err(InvalidStatement::ActiveComment),
                b"?" if family == Family::MySql => return Err(InvalidStatement::Positional),
                [b'$', b'0'..=b'9', ..] => return Err(InvalidStatement::Positional),
                [b':', b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => statement.push_parameter(&token[1..], family)?,
                _ => statement.sql.push_str(token),
            }
            if verb.is_none() && token.starts_with(is_word) {
                verb = Some(token.to_ascii_uppercase());
            }
        }
        if verb.is_none_or(|verb| !VERBS.contains(&verb.as_str())) {
            return Err(InvalidStatement::Verb);
        }
        match spec.key.iter().find(|name| !statement.parameters.contains(name)) {
            Some(name) => Err(InvalidStatement::UnknownKey(name.clone())),
            None => Ok(statement),
        }
    }

    /// Returns `true` if the statement has a business key.
    pub fn has_key(&self) -> bool {
        self.key_scope.is_some()
    }

    /// Returns what its business key identifies, if it has one.
    pub fn key_scope(&self) -> Option<&str> {
        self.key_scope.as_deref()
    }

    fn push_parameter(&mut self, name: &str, family: Family) -> Result<(), InvalidStatement> {
        // A name such as `:Tenant` looks as if the host bound it, but the flow would choose its value.
        if name != TENANT && name.trim_matches('_').eq_ignore_ascii_case(TENANT) {
            return Err(InvalidStatement::FalseTenant(name.to_owned()));
        }
        if family == Family::Postgres {
            let index = self.parameters.iter().take_while(|known| *known != name).count();
            if index == self.parameters.len() {
                self.parameters.push(name.to_owned());
            }
            self.sql.push_str(&format!("${}", index + 1));
            return Ok(());
        }
        self.sql.push_str(match self.types.get(name) {
            None => return Err(InvalidStatement::Untyped(name.to_owned())),
            // It is sent as a string, which MySQL would add to a column, or compare with one, as a double.
            // The tenant stays a string, because as a number it would equal other tenants' names in a column of text.
            Some(ValueType::Decimal) if name != TENANT => "CAST(? AS DECIMAL(65, 30))",
            Some(_) => "?",
        });
        self.offsets.extend(self.sql.rfind('?'));
        self.parameters.push(name.to_owned());
        Ok(())
    }
}

fn is_name(text: &str) -> bool {
    (1..=63).contains(&text.len()) && text.chars().all(|character| is_word(character) || character == '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(sql: &str, family: Family) -> Result<String, InvalidStatement> {
        let types = BTreeMap::from_iter((family == Family::MySql).then(|| ("a".to_owned(), ValueType::Integer)));
        let spec = StatementSpec { sql: sql.to_owned(), types, ..StatementSpec::default() };
        Ok(Statement::parse("s", &spec, family)?.sql)
    }

    #[test]
    fn key_and_scope_need_each_other() {
        for fields in [r#""key": ["a"]"#, r#""key_scope": "s""#, r#""key": ["a"], "key_scope": """#] {
            let spec = serde_json::from_str(&format!(r#"{{"sql": "SELECT :a", {fields}}}"#)).unwrap();
            assert_eq!(Statement::parse("s", &spec, Family::Postgres).err(), Some(InvalidStatement::KeyScope));
        }
    }

    #[test]
    fn parameters_are_found_only_outside_quotations_and_comments() {
        let postgres = r#"-- :x
            select :a::int, ':x''\', E'\':x', ":x", $é$ $q$ :x; $q$, j ? 'é', v[1:2] /* :x */, :tenant, :a;"#;
        let expected = postgres.replace(":a", "$1").replace(":tenant", "$2");
        assert_eq!(parse(postgres, Family::Postgres).unwrap() + ";", expected);
        let mysql = r#"SELECT :a, '\':x?', "\":x", `:x`, 1--:a # :x"#;
        assert_eq!(parse(mysql, Family::MySql).unwrap(), mysql.replace(":a", "?"));
    }

    #[test]
    fn statement_that_could_end_its_transaction_or_lose_a_value_is_refused() {
        for (sql, expected) in [
            ("COMMIT", InvalidStatement::Verb),
            ("/* SELECT */ TRUNCATE t", InvalidStatement::Verb),
            ("/*! CREATE TABLE t */ SELECT 1", InvalidStatement::ActiveComment),
            ("/*M! CREATE TABLE t */ SELECT 1", InvalidStatement::ActiveComment),
            ("/* /* */ SELECT */ COMMIT", InvalidStatement::ActiveComment),
            ("/*T! CREATE TABLE t */ SELECT 1", InvalidStatement::ActiveComment),
            ("SELECT :Tenant", InvalidStatement::FalseTenant("Tenant".to_owned())),
            ("CALL p()", InvalidStatement::Verb),
            ("SELECT 1; COMMIT", InvalidStatement::Verb),
            ("SELECT 'a", InvalidStatement::Unterminated),
            ("SELECT ?", InvalidStatement::Positional),
            // As text, the tenant `7-up` would equal the number 7.
            ("SELECT :tenant", InvalidStatement::Untyped("tenant".to_owned())),
            ("SELECT :b", InvalidStatement::Untyped("b".to_owned())),
        ] {
            assert_eq!(parse(sql, Family::MySql), Err(expected), "{sql}");
        }
        assert_eq!(parse("SELECT $1", Family::Postgres), Err(InvalidStatement::Positional));
    }
}
