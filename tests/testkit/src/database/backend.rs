//! Runs one test body on several engines.
//!
//! `#[apply(all_engines)]` above `#[tokio::test]` turns the test `name` into `name::on_sqlite`, `name::on_postgres`
//! and so on. The body is compiled once and finds its engine with [`Backend::current`].
//!
//! The suffix decides the test's tier. A test that does not apply to an engine takes a smaller set of engines, so that it
//! does not exist there. A set that only one module needs is defined in that module, with `on_backends!`.

use std::cell::{Cell, RefCell};
use std::sync::LazyLock;

use super::shared::SharedServer;
use super::{PgBouncer, Product, block_on, with_address};

thread_local! {
    static CURRENT: Cell<Backend> = const { Cell::new(Backend::Sqlite) };
    /// Databases created by the running test.
    static DATABASES: RefCell<Vec<(Backend, String)>> = const { RefCell::new(Vec::new()) };
}

static MARIADB: LazyLock<SharedServer> = LazyLock::new(|| start(Product::MariaDb));
static MYSQL: LazyLock<SharedServer> = LazyLock::new(|| start(Product::MySql));
static OCEANBASE: LazyLock<SharedServer> = LazyLock::new(|| start(Product::OceanBase));
static POSTGRES: LazyLock<SharedServer> = LazyLock::new(|| start(Product::Postgres));
static PGBOUNCER: LazyLock<PgBouncer> =
    LazyLock::new(|| PgBouncer::start_for(&POSTGRES.url("postgres")).expect("failed to start PgBouncer"));
static EXTERNAL: LazyLock<SharedServer> = LazyLock::new(|| {
    SharedServer::external(std::env::var("TEST_DATABASE_URL").expect("run this test with `make test-database URL=..`"))
});

fn start(product: Product) -> SharedServer {
    SharedServer::start(product).expect("failed to start the database server")
}

/// The database that a test runs on. Servers start on first use, and stop when the test run ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    /// The embedded database.
    Sqlite,
    /// MariaDB.
    MariaDb,
    /// MySQL.
    MySql,
    /// The TiDB dialect, on a MySQL server.
    Tidb,
    /// One node of OceanBase.
    OceanBase,
    /// PostgreSQL.
    Postgres,
    /// PostgreSQL behind PgBouncer in transaction pooling mode.
    PgBouncer,
    /// The server at `TEST_DATABASE_URL`.
    External,
}

impl Backend {
    /// Returns the backend of the test on this thread, which is SQLite for an ordinary test.
    pub fn current() -> Self {
        CURRENT.get()
    }

    /// Returns the server that the harness starts for this backend, if any.
    pub fn product(self) -> Option<Product> {
        match self {
            Self::Sqlite | Self::External => None,
            Self::MariaDb => Some(Product::MariaDb),
            Self::MySql | Self::Tidb => Some(Product::MySql),
            Self::OceanBase => Some(Product::OceanBase),
            Self::Postgres | Self::PgBouncer => Some(Product::Postgres),
        }
    }

    /// Creates an empty database that lasts until the end of the test. Returns its URL.
    pub fn create_database(self) -> String {
        self.lease(self.server().create(""))
    }

    /// Like [`Backend::create_database`], with the contents that `migrate` creates at the URL that it is given.
    ///
    /// The result is cached, so all calls in a test run must pass the same function.
    pub fn create_migrated(self, migrate: impl AsyncFn(&str) -> anyhow::Result<()> + Sync) -> String {
        self.lease(self.server().create_migrated(&|url| block_on(async || migrate(url).await)))
    }

    /// Runs `test` on this backend.
    pub fn run(self, test: fn()) {
        CURRENT.set(self);
        let result = std::panic::catch_unwind(test);
        CURRENT.set(Self::Sqlite);
        for (backend, name) in DATABASES.take() {
            let server = backend.server();
            let released = if result.is_ok() { server.release(name) } else { server.drop_database(&name) };
            released.expect("failed to release a test database");
        }
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    }

    fn server(self) -> &'static SharedServer {
        match self {
            Self::Sqlite => panic!("SQLite has no server"),
            Self::MariaDb => &MARIADB,
            Self::MySql | Self::Tidb => &MYSQL,
            Self::OceanBase => &OCEANBASE,
            Self::Postgres | Self::PgBouncer => &POSTGRES,
            Self::External => &EXTERNAL,
        }
    }

    fn lease(self, name: anyhow::Result<String>) -> String {
        let name = name.expect("failed to create a database");
        let url = self.server().url(&name);
        DATABASES.with_borrow_mut(|databases| databases.push((self, name)));
        self.reach(&url)
    }

    /// Returns the URL by which this backend reaches the database that its server has at `url`.
    pub fn reach(self, url: &str) -> String {
        match self {
            Self::Tidb => format!("{url}?dialect=tidb"),
            Self::PgBouncer => with_address(url, PGBOUNCER.address()),
            _ => url.to_owned(),
        }
    }
}

/// Runs a test on every [`Backend`].
#[macro_export]
macro_rules! all_engines {
    ($($test:tt)*) => {
        $crate::on_backends! {
            [on_sqlite Sqlite, on_mariadb MariaDb, on_mysql MySql, on_tidb Tidb, on_postgres Postgres,
             on_pgbouncer PgBouncer, on_oceanbase OceanBase, on_external External] $($test)*
        }
    };
}

/// Like [`all_engines`], without OceanBase.
#[macro_export]
macro_rules! all_but_oceanbase {
    ($($test:tt)*) => {
        $crate::on_backends! {
            [on_sqlite Sqlite, on_mariadb MariaDb, on_mysql MySql, on_tidb Tidb, on_postgres Postgres,
             on_pgbouncer PgBouncer, on_external External] $($test)*
        }
    };
}

/// Runs a test on every [`Backend`] except SQLite.
#[macro_export]
macro_rules! server_dialects {
    ($($test:tt)*) => {
        $crate::on_backends! {
            [on_mariadb MariaDb, on_mysql MySql, on_tidb Tidb, on_postgres Postgres, on_pgbouncer PgBouncer,
             on_oceanbase OceanBase, on_external External] $($test)*
        }
    };
}

/// Runs a test on each [`Product`], through PgBouncer and on the external server.
#[macro_export]
macro_rules! server_engines {
    ($($test:tt)*) => {
        $crate::on_backends! {
            [on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres, on_pgbouncer PgBouncer,
             on_oceanbase OceanBase, on_external External] $($test)*
        }
    };
}

/// Like [`server_engines`], without OceanBase.
#[macro_export]
macro_rules! servers_but_oceanbase {
    ($($test:tt)*) => {
        $crate::on_backends! {
            [on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres, on_pgbouncer PgBouncer,
             on_external External] $($test)*
        }
    };
}

/// Runs a test on each [`Product`] but OceanBase. For tests that need a server of their own, or one without TLS or a
/// pooler.
#[macro_export]
macro_rules! local_servers {
    ($($test:tt)*) => {
        $crate::on_backends! { [on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres] $($test)* }
    };
}

/// Like [`local_servers`], and through PgBouncer.
#[macro_export]
macro_rules! local_servers_and_pgbouncer {
    ($($test:tt)*) => {
        $crate::on_backends! {
            [on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres, on_pgbouncer PgBouncer] $($test)*
        }
    };
}

/// Runs a test on MariaDB and MySQL.
#[macro_export]
macro_rules! mariadb_and_mysql {
    ($($test:tt)*) => {
        $crate::on_backends! { [on_mariadb MariaDb, on_mysql MySql] $($test)* }
    };
}

/// Runs a test on MariaDB.
#[macro_export]
macro_rules! only_mariadb {
    ($($test:tt)*) => {
        $crate::on_backends! { [on_mariadb MariaDb] $($test)* }
    };
}

/// Runs a test on PostgreSQL.
#[macro_export]
macro_rules! only_postgres {
    ($($test:tt)*) => {
        $crate::on_backends! { [on_postgres Postgres] $($test)* }
    };
}

/// Runs a test on PostgreSQL, directly and through PgBouncer.
#[macro_export]
macro_rules! postgres_and_pgbouncer {
    ($($test:tt)*) => {
        $crate::on_backends! { [on_postgres Postgres, on_pgbouncer PgBouncer] $($test)* }
    };
}

/// Expands a `#[tokio::test]` function into a module with one test for each listed backend.
///
/// The tests of the backends that follow `; extended:` are in a further module of that name.
#[macro_export]
macro_rules! on_backends {
    ($backends:tt #[doc = $_doc:expr] $($test:tt)*) => {
        $crate::on_backends! { $backends $($test)* }
    };
    ($backends:tt #[tokio::test] $($test:tt)*) => {
        $crate::on_backends! { $backends #[tokio::test(flavor = "current_thread")] $($test)* }
    };
    ($backends:tt #[tokio::test $runtime:tt] $(#[ignore = $reason:literal])?
     async fn $name:ident() -> $result:ty $body:block) => {
        $crate::on_backends! {
            $backends #[tokio::test $runtime] $(#[ignore = $reason])? async fn $name() {
                async fn fallible() -> $result $body
                fallible().await.unwrap();
            }
        }
    };
    ($backends:tt #[tokio::test $runtime:tt] $(#[ignore = $reason:literal])? async fn $name:ident() { $($body:tt)* }) => {
        fn $name() {
            // Without a common type, the compiler would generate Tokio's `block_on` once more for every test.
            let test: std::pin::Pin<Box<dyn Future<Output = ()>>> = Box::pin(async { $($body)* });
            $crate::on_backends!(@builder $runtime).enable_all().build().unwrap().block_on(test);
        }

        $crate::on_backends! { @module $backends $name [$($reason)?] }
    };
    (@builder (flavor = "current_thread")) => { tokio::runtime::Builder::new_current_thread() };
    (@builder (flavor = "multi_thread" $(, worker_threads = $count:literal)?)) => {
        tokio::runtime::Builder::new_multi_thread()$(.worker_threads($count))?
    };
    (@module [$($test:ident $backend:ident),*; extended: $($other_test:ident $other:ident),*] $name:ident $reason:tt) => {
        mod $name {
            use super::$name;

            $($crate::backend_test! { $test $backend $name $reason })*

            mod extended {
                $($crate::backend_test! { $other_test $other $name $reason })*
            }
        }
    };
    (@module [$($test:ident $backend:ident),*] $name:ident $reason:tt) => {
        mod $name {
            $($crate::backend_test! { $test $backend $name $reason })*
        }
    };
}

/// Defines the test of one backend. It is ignored for the reason in brackets, or else if the backend needs a server.
#[doc(hidden)]
#[macro_export]
macro_rules! backend_test {
    ($test:ident MariaDb $name:ident []) => { $crate::backend_test! { $test MariaDb $name ["needs mariadb"] } };
    ($test:ident MySql $name:ident []) => { $crate::backend_test! { $test MySql $name ["needs mysql"] } };
    ($test:ident Tidb $name:ident []) => { $crate::backend_test! { $test Tidb $name ["needs mysql"] } };
    ($test:ident OceanBase $name:ident []) => { $crate::backend_test! { $test OceanBase $name ["needs oceanbase"] } };
    ($test:ident Postgres $name:ident []) => { $crate::backend_test! { $test Postgres $name ["needs postgres"] } };
    ($test:ident PgBouncer $name:ident []) => { $crate::backend_test! { $test PgBouncer $name ["needs postgres pgbouncer"] } };
    ($test:ident External $name:ident []) => { $crate::backend_test! { $test External $name ["needs TEST_DATABASE_URL"] } };
    ($test:ident $backend:ident $name:ident [$($reason:literal)?]) => {
        #[test]
        $(#[ignore = $reason])?
        fn $test() {
            $crate::database::Backend::$backend.run(super::$name);
        }
    };
}
