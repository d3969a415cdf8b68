//! Database users that lack a privilege. The doctor and a starting host must both name it, and the statement that
//! grants it.

use forebay_sql::server;

use super::*;

/// A new user of an empty database, who has not been granted anything.
struct User {
    name: String,
    admin_url: String,
    options: StoreOptions,
    _directory: TempDir,
}

impl User {
    fn create() -> Self {
        let admin_url = Backend::current().create_database();
        // MySQL limits the name of a user to 32 characters.
        let name = database::name(&admin_url).replace("forebay_test", "user");
        let database_url = Some(database::with_user(&admin_url, &name, "Secret-1").parse().unwrap());
        let directory = TempDir::new().unwrap();
        let options = StoreOptions { database_url, ..options(&directory) };
        let user = Self { name, admin_url, options, _directory: directory };
        user.administer(by_engine(
            "CREATE USER $user IDENTIFIED BY 'Secret-1'",
            "CREATE USER $user PASSWORD 'Secret-1'",
        ));
        user
    }

    /// Executes `sql` as the administrator. `$user` and `$database` stand for their names.
    fn administer(&self, sql: &str) {
        let sql = sql.replace("$user", &self.name).replace("$database", &database::name(&self.admin_url));
        database::execute(&self.admin_url, &sql).unwrap();
    }

    async fn migrate_as_administrator(&self) {
        server::migrate(&self.admin_url.parse().unwrap()).await.unwrap();
    }

    /// Asserts that the doctor and a host both fail with `expected`. Returns the host's error.
    async fn assert_refused(&self, expected: &str) -> String {
        let report = inspection(&self.options).await;
        assert!(report.lines().any(|line| line.starts_with("critical") && line.contains(expected)), "{report}");
        let error = Store::open(self.options.clone(), Env::system()).await.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
        error
    }

    /// Like [`User::assert_refused`], and then executes the `GRANT` with which the error ends.
    async fn follow_advice(&self, expected: &str) {
        let error = self.assert_refused(expected).await;
        self.administer(&error[error.find("GRANT ").expect(&error)..]);
    }

    /// Asserts that a host starts and may claim, and then drops the user.
    async fn finish(self) {
        let store = Store::open(self.options.clone(), Env::system()).await.unwrap();
        assert_eq!(store.health().check_claims().await.unwrap(), None);
        store.close().await;
        self.administer(by_engine("DROP USER $user", "DROP OWNED BY $user; DROP USER $user"));
    }
}

fn by_engine(mysql: &'static str, postgres: &'static str) -> &'static str {
    if Backend::current() == Backend::Postgres { postgres } else { mysql }
}

#[apply(local_servers)]
#[tokio::test]
async fn user_that_cannot_create_tables_is_told_the_grant() {
    let user = User::create();
    user.administer(by_engine(
        "GRANT SELECT, INSERT, UPDATE, DELETE ON $database.* TO $user",
        "REVOKE CREATE ON SCHEMA public FROM PUBLIC",
    ));
    user.follow_advice("lacks CREATE on").await;
    user.finish().await;
}

#[apply(local_servers)]
#[tokio::test]
async fn user_that_cannot_read_the_history_is_told_the_grant() {
    let user = User::create();
    user.migrate_as_administrator().await;
    // The MySQL family refuses the login of a user without any privilege, and lists only this table for this one.
    user.administer("GRANT SELECT ON lane TO $user");
    user.follow_advice("lacks SELECT, INSERT, UPDATE, DELETE on the table `schema_migration`").await;
    user.finish().await;
}

#[apply(local_servers)]
#[tokio::test]
async fn each_privilege_on_a_table_is_checked() {
    let user = User::create();
    user.migrate_as_administrator().await;
    let mut session = server::session(&user.admin_url.parse().unwrap()).await.unwrap();
    let tables = forebay_sql::migrations::tables(&mut session.connection()).await.unwrap();
    session.close().await;
    let grant = |table: &String| format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO $user;");
    user.administer(&tables.iter().map(grant).collect::<Vec<_>>().concat());
    for privilege in ["SELECT", "INSERT", "UPDATE", "DELETE"] {
        user.administer(&format!("REVOKE {privilege} ON step FROM $user"));
        user.assert_refused(&format!("lacks {privilege} on the table `step`")).await;
        user.administer(&format!("GRANT {privilege} ON step TO $user"));
    }
    user.finish().await;
}

#[apply(local_servers)]
#[tokio::test]
async fn user_that_cannot_open_the_database_is_told_the_grant() {
    let user = User::create();
    if Backend::current() == Backend::Postgres {
        user.administer("REVOKE CONNECT ON DATABASE $database FROM PUBLIC");
    }
    user.assert_refused(by_engine("GRANT SELECT, INSERT, UPDATE, DELETE, CREATE", "GRANT CONNECT ON DATABASE")).await;
    user.administer(by_engine(
        "GRANT ALL ON $database.* TO $user",
        "GRANT CONNECT ON DATABASE $database TO $user; GRANT CREATE ON SCHEMA public TO $user",
    ));
    user.finish().await;
}

#[apply(only_postgres)]
#[tokio::test]
async fn role_that_cannot_use_its_schema_is_told_the_grant() {
    let user = User::create();
    user.administer("CREATE SCHEMA $user; CREATE TABLE public.theirs (id BIGINT)");
    // The server skips the schema, and falls back on `public`.
    user.assert_refused(&format!("lacks USAGE on the schema `{}`", user.name)).await;
    user.administer("ALTER ROLE $user SET search_path = missing");
    user.assert_refused("no schema in the `search_path`").await;
    user.administer(r#"CREATE SCHEMA "Hooks"; ALTER ROLE $user SET search_path = missing, "Hooks""#);
    user.follow_advice("lacks USAGE on the schema").await;
    user.follow_advice("lacks CREATE on the schema").await;
    user.finish().await;
}
