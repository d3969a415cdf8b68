//! Statements, and the queries that bind values to them.
//!
//! The `query!` macro creates one static [`Sql`] for each statement in the source, which is translated for all engines
//! on first use. Each evaluation of the macro yields a [`Query`]: that statement with its values. Queries of a
//! statement that contains `{batch}` can be merged, so that one execution handles many rows. The crate's documentation
//! describes the syntax.

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use crate::dialect::{Engine, Lock};
use crate::postgres_types::Parameters;
use crate::translate::{Execution, Gap, Template, translate};
use crate::values::Value;
use crate::{literal, syntax};

/// Maximum number of rows in one execution of a batched statement.
pub(crate) const ROWS_MAX: usize = 128;

/// SQLite caches prepared statements by their text, so its batches are padded to one of this many powers of two.
const SQLITE_SIZES: usize = ROWS_MAX.ilog2() as usize + 1;

/// Binds values to the parameters of a statement, which is a literal or a constant. The arguments look like those of
/// `format!`: `query!(SELECT_PAGE, tenant, limit = 10_u32)`.
///
/// A missing or unused parameter, or an unknown placeholder, is a compile error.
#[macro_export]
macro_rules! query {
    (@value $name:ident) => { $name };
    (@value $name:ident $value:expr) => { $value };
    ($text:expr $(, $name:ident $(= $value:expr)?)* $(,)?) => {{
        static CHECKED_SQL: $crate::Sql = $crate::Sql::new($text, &[$(stringify!($name)),*]);
        CHECKED_SQL.bind(vec![$($crate::Value::from($crate::query!(@value $name $($value)?))),*])
    }};
}

/// The text of a statement and the names of its parameters. It is translated when it is first executed.
pub struct Sql {
    text: Cow<'static, str>,
    names: Cow<'static, [&'static str]>,
    translations: OnceLock<Box<Translations>>,
}

struct Translations {
    sqlite: Template,
    mysql: Template,
    postgres: Template,
    prepared: [OnceLock<Prepared>; SQLITE_SIZES],
    sqlite_columns: OnceLock<Arc<[Box<str>]>>,
}

/// The SQLite statement for one batch size.
struct Prepared {
    sql: String,
    /// For each `?`, its position among the query's values.
    bindings: Vec<usize>,
}

impl Sql {
    /// Used by [`query!`].
    pub const fn new(text: &'static str, names: &'static [&'static str]) -> Self {
        syntax::check(text, names);
        Self { text: Cow::Borrowed(text), names: Cow::Borrowed(names), translations: OnceLock::new() }
    }

    /// Creates a statement that was built from the schema. Its memory is never freed, which is acceptable because only
    /// the command that copies a store to a server builds such statements.
    pub(crate) fn leak(text: String, names: &[&str]) -> &'static Self {
        let names = names.iter().map(|name| &*String::from(*name).leak()).collect();
        Box::leak(Box::new(Self { text: text.into(), names, translations: OnceLock::new() }))
    }

    /// Used by [`query!`].
    pub fn bind(&'static self, values: Vec<Value>) -> Query {
        Query { sql: SqlRef::Static(self), values, rows: 1, lock: None, is_upkeep: false }
    }

    fn translations(&self) -> &Translations {
        self.translations.get_or_init(|| {
            let [sqlite, mysql, postgres] = [Engine::Sqlite, Engine::MYSQL_BASIC, Engine::Postgres]
                .map(|engine| translate(engine, &self.text, &self.names));
            Box::new(Translations {
                sqlite,
                mysql,
                postgres,
                prepared: Default::default(),
                sqlite_columns: OnceLock::new(),
            })
        })
    }

    fn prepared(&self, rows: usize) -> &Prepared {
        let translations = self.translations();
        let rows = rows.next_power_of_two();
        translations.prepared[rows.ilog2() as usize].get_or_init(|| {
            let mut sql = String::new();
            let mut bindings = Vec::new();
            let execution = Execution { engine: Engine::Sqlite, rows, lock: None };
            translations.sqlite.render(&mut sql, execution, &mut |sql, gap| {
                sql.push('?');
                bindings.push(gap.first_value(self.names.len()));
            });
            Prepared { sql, bindings }
        })
    }
}

#[derive(Clone)]
enum SqlRef {
    Static(&'static Sql),
    Composed(Arc<Sql>),
}

impl Deref for SqlRef {
    type Target = Sql;

    fn deref(&self) -> &Sql {
        match self {
            Self::Static(sql) => sql,
            Self::Composed(sql) => sql,
        }
    }
}

/// A statement with a value for each of its parameters. Created by [`query!`].
#[derive(Clone)]
#[must_use]
pub struct Query {
    sql: SqlRef,
    /// The values, row after row, in the order of the statement's names.
    values: Vec<Value>,
    /// More than one if queries were merged into a batch.
    rows: usize,
    lock: Option<Lock>,
    is_upkeep: bool,
}

impl Query {
    /// Returns a part of a composed query that has no parameters.
    pub fn fragment(text: &'static str) -> Self {
        Self::composed(text.into(), Vec::new(), Vec::new())
    }

    /// Returns a query from text that a test has built.
    #[cfg(any(test, feature = "test-util"))]
    pub fn unchecked(text: &str) -> Self {
        Self::composed(text.to_owned().into(), Vec::new(), Vec::new())
    }

    /// Returns a query without parameters that was built from the schema.
    pub(crate) fn built(text: String) -> Self {
        Self::composed(text.into(), Vec::new(), Vec::new())
    }

    fn composed(text: Cow<'static, str>, names: Vec<&'static str>, values: Vec<Value>) -> Self {
        let sql = Sql { text, names: names.into(), translations: OnceLock::new() };
        Self { sql: SqlRef::Composed(Arc::new(sql)), values, rows: 1, lock: None, is_upkeep: false }
    }

    /// Appends `other`. The result is translated on every execution, so this is only for searches with optional
    /// filters.
    ///
    /// # Panics
    ///
    /// Panics if the two bind different values to the same name.
    pub fn then(mut self, other: Self) -> Self {
        let mut names = self.sql.names.to_vec();
        for (name, value) in other.sql.names.iter().zip(other.values) {
            if let Some(index) = names.iter().position(|known| known == name) {
                assert!(self.values[index] == value, "the parameter {name} has two values");
            } else {
                names.push(name);
                self.values.push(value);
            }
        }
        Self::composed(format!("{} {}", self.sql.text, other.sql.text).into(), names, self.values)
    }

    /// Takes `lock` instead of the one in the statement's locking clause.
    pub fn with_lock(self, lock: Lock) -> Self {
        Self { lock: Some(lock), ..self }
    }

    /// Marks a write as routine upkeep, such as a heartbeat, which an idle host makes too and which creates no work.
    /// Such a write does not keep hosts from slowing down their polls.
    pub fn upkeep(self) -> Self {
        Self { is_upkeep: true, ..self }
    }

    /// Returns `true` if the statement writes, and is not [upkeep](Self::upkeep).
    pub(crate) fn is_change(&self) -> bool {
        !self.is_upkeep && self.is_write()
    }

    /// Returns `true` unless the statement is a `SELECT`.
    pub(crate) fn is_write(&self) -> bool {
        !self.text().trim_ascii_start().starts_with("SELECT")
    }

    /// Returns the statement as it was written. It contains no data.
    pub fn text(&self) -> &str {
        &self.sql.text
    }

    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    /// Returns `true` if the query was composed at run time, and has parameters. PostgreSQL plans such a *search* for
    /// its actual values, because the best index depends on how rare they are.
    pub(crate) fn is_search(&self) -> bool {
        matches!(self.sql, SqlRef::Composed(_)) && !self.values.is_empty()
    }

    pub(crate) fn is_batched(&self) -> bool {
        self.sql.translations().sqlite.is_batched()
    }

    /// Returns the approximate size of the values in bytes.
    pub(crate) fn encoded_size(&self) -> usize {
        self.values.iter().map(Value::encoded_size).sum()
    }

    /// Returns `true` if `other` can become another row of this query's batch.
    pub(crate) fn can_merge(&self, other: &Self) -> bool {
        std::ptr::eq::<Sql>(&*self.sql, &*other.sql)
            && self.lock == other.lock
            && self.rows < ROWS_MAX
            && self.is_batched()
            // A column becomes an array of one type on PostgreSQL.
            && self.values.iter().zip(&other.values).all(|(ours, theirs)| ours.kind() == theirs.kind())
    }

    pub(crate) fn merge(&mut self, mut other: Self) {
        self.values.append(&mut other.values);
        self.rows += other.rows;
    }

    /// Appends the statement for the MySQL family, with the values as literals. Several statements can then travel as
    /// one text, which prepared statements cannot.
    pub(crate) fn render(&self, sql: &mut String, engine: Engine) {
        let execution = Execution { engine, rows: self.rows, lock: self.lock };
        let columns = self.sql.names.len();
        let template = &self.sql.translations().mysql;
        template.render(sql, execution, &mut |sql, gap| literal::push(sql, &self.values[gap.first_value(columns)]));
    }

    /// Appends the statement for PostgreSQL, whose text is the same for any number of rows.
    pub(crate) fn bind<'a>(&'a self, sql: &mut String, parameters: &mut Parameters<'a>) {
        let execution = Execution { engine: Engine::Postgres, rows: self.rows, lock: self.lock };
        let columns = self.sql.names.len();
        self.sql.translations().postgres.render(sql, execution, &mut |sql, gap| {
            let values = &self.values[gap.first_value(columns)..];
            match gap {
                Gap::Value { .. } => parameters.push(sql, Cow::Borrowed(&values[0])),
                Gap::Array { .. } => parameters.push_array(sql, values, columns),
            }
        });
    }

    /// Returns the statement for SQLite, and the value for each `?`. The rows that pad a batch have none.
    pub(crate) fn for_sqlite(&self) -> (&str, impl Iterator<Item = Option<&Value>>) {
        let Prepared { sql, bindings } = self.sql.prepared(self.rows);
        (sql, bindings.iter().map(|&index| self.values.get(index)))
    }

    /// Returns the names of the result's columns on SQLite. Only the statement's first row has to `read` them.
    pub(crate) fn sqlite_columns(&self, read: impl FnOnce() -> Arc<[Box<str>]>) -> &Arc<[Box<str>]> {
        self.sql.translations().sqlite_columns.get_or_init(read)
    }
}

/// Lets one query be passed where a sequence of them is expected.
impl IntoIterator for Query {
    type Item = Self;
    type IntoIter = std::iter::Once<Self>;

    fn into_iter(self) -> Self::IntoIter {
        std::iter::once(self)
    }
}
