//! URLs, authentication and TLS.

use forebay_sql::server;
use forebay_testkit::database::{DatabaseServer, Product, ServerOptions};
use forebay_testkit::local_servers;

use super::*;

/// Logs in, and returns whether the server reports the connection as encrypted.
async fn is_encrypted(url: &str) -> Result<bool, String> {
    let url = url.parse::<forebay_sql::DatabaseUrl>().map_err(|error| error.to_string())?;
    let mut session = server::session(&url).await.map_err(|error| error.to_string())?;
    let sql = session.engine().unless_mysql(
        "SELECT '', coalesce(cipher, '') FROM pg_stat_ssl WHERE pid = pg_backend_pid()",
        "SHOW SESSION STATUS LIKE 'Ssl_cipher'",
    );
    let (_, cipher): (String, String) = session.connection().query_one(Query::unchecked(sql)).await.unwrap();
    Ok(!cipher.is_empty())
}

#[apply(local_servers)]
#[tokio::test]
async fn login_verifies_password_and_certificate() {
    let product = Backend::current().product().unwrap();
    let server = DatabaseServer::start_with(product, ServerOptions { tls: true, ..ServerOptions::default() }).unwrap();
    let by_address = server.create_database().unwrap();
    // The certificate lists only the name.
    let by_name = by_address.replace("127.0.0.1", "localhost");
    let ca = server.ca_file().display().to_string();
    let marked = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(marked.path(), format!("\u{feff}{}", std::fs::read_to_string(&ca).unwrap())).unwrap();
    for (url, expected) in [
        (format!("{by_name}?sslmode=disable"), Ok(false)),
        (by_name.clone(), Ok(true)),
        (format!("{by_address}?ssl-mode=REQUIRED"), Ok(true)),
        (format!("{by_name}?sslmode=verify-full&sslrootcert={ca}"), Ok(true)),
        (format!("{by_name}?sslmode=verify-full&sslrootcert={}", marked.path().display()), Ok(true)),
        (format!("{by_address}?ssl-mode=VERIFY_CA&ssl-ca={ca}"), Ok(true)),
        (format!("{by_name}?sslmode=verify-full"), Err("UnknownIssuer")),
        (format!("{by_name}?sslmode=verify-ca"), Err("set sslrootcert")),
        (format!("{by_address}?sslmode=verify-full&sslrootcert={ca}"), Err("not valid for name")),
        (format!("{by_address}?sslrootcert={ca}"), Err("not valid for name")),
        (format!("{by_name}?sslrootcert={ca}.missing"), Err("check the file paths")),
        (database::with_user(&by_name, "forebay", "wrong"), Err("check the user, password")),
    ] {
        if product == Product::MySql {
            // Empties the cache of `caching_sha2_password`, which forces the full exchange.
            server.execute("FLUSH PRIVILEGES").unwrap();
        }
        match (is_encrypted(&url).await, expected) {
            (Err(error), Err(expected)) => assert!(error.contains(expected), "{url}: {error}"),
            (result, expected) => assert_eq!(result, expected.map_err(str::to_owned), "{url}"),
        }
    }
    let weak = format!("{by_name}?sslmode=require&sslrootcert=system").parse::<crate::DatabaseUrl>();
    assert!(weak.unwrap_err().to_string().contains("needs sslmode=verify-full"));
    let url = format!("{by_name}?sslrootcert={ca}").parse().unwrap();
    let fixture = Fixture::with(|options| options.database_url = Some(url)).await;
    assert_eq!(fixture.emit(vec![fixture.message("sink", START)]).await.len(), 1);
    fixture.store.close().await;
}

#[apply(local_servers)]
#[tokio::test]
async fn named_authority_excludes_the_public_ones() {
    let product = Backend::current().product().unwrap();
    let mut server =
        DatabaseServer::start_with(product, ServerOptions { tls: true, ..ServerOptions::default() }).unwrap();
    let url = server.create_database().unwrap().replace("127.0.0.1", "localhost");
    server.forge_public_certificate().unwrap();
    let ca = server.ca_file().display().to_string();
    // Only a client that trusts the issuer gets as far as checking the signature.
    for (parameters, expected) in [
        ("sslmode=verify-full".to_owned(), "BadSignature"),
        ("sslrootcert=system".to_owned(), "BadSignature"),
        (format!("sslmode=verify-full&sslrootcert={ca}"), "UnknownIssuer"),
        (format!("sslmode=verify-ca&sslrootcert={ca}"), "UnknownIssuer"),
    ] {
        let error = is_encrypted(&format!("{url}?{parameters}")).await.unwrap_err();
        assert!(error.contains(expected), "{parameters}: {error}");
    }
}

#[apply(local_servers)]
#[tokio::test]
async fn verification_never_falls_back_to_plaintext() {
    let url = create_database_url();
    let error = is_encrypted(&format!("{url}?sslmode=verify-full")).await.unwrap_err();
    assert!(error.contains("TLS") || error.contains("certificate"), "{error}");
}

#[apply(local_servers)]
#[tokio::test]
async fn refused_setup_statement_reports_its_cause() {
    let direct = create_database_url();
    // These are sent at different stages: with the login, before the inspection, and for the session or transaction.
    let (parameters, settings) = match Backend::current() {
        Backend::Postgres => ("&options=-cwork_mem%3D8MB", vec!["work_mem", "force_generic_plan"]),
        _ => ("", vec!["time_zone", "sql_select_limit", "STRICT_ALL_TABLES"]),
    };
    for setting in settings {
        let (proxy, url) = Proxy::for_url(&direct).unwrap();
        let url = format!("{url}?sslmode=disable{parameters}").parse().unwrap();
        proxy.garble_next(setting.as_bytes());
        let timeouts = TransactionTimeouts::for_lease(Duration::from_secs(6));
        let error = server::Server::open(&url, timeouts).await.err().expect(setting).to_string();
        // Only the server's own message can quote the garbled text.
        assert!(error.contains("????") && !error.contains("password"), "{setting}: {error}");
    }
}

/// A mistyped parameter is an error.
#[test]
fn invalid_url_is_explained_without_its_password() {
    for (url, expected) in [
        ("oracle://u:secret@db/forebay", "unsupported URL scheme"),
        ("postgres://u:secret@db", "missing database name"),
        ("postgres://u:1/secret@db/forebay", "percent-encode"),
        ("mysql://u:secret@db/forebay?ssl_mode=required", "unknown URL parameter `ssl_mode`"),
        ("postgres://u:secret@db/forebay?sslmode=on", "invalid sslmode"),
        ("mysql://u:secret@db/forebay?dialect=other", "invalid dialect"),
        ("postgres://u:secret/forebay", "invalid port"),
        ("postgres://u:secret@::1/forebay", "without brackets"),
        ("postgres://u:secret@/forebay?host=a,b,c&port=1,2", "give one port or 3"),
        ("postgres://u:secret@a,b/forebay?target_session_attrs=standby", "expected read-write or primary"),
        ("postgres://u:secret@db/forebay?channel_binding=requier", "expected disable or prefer or require"),
        ("postgres://u:secret@db/forebay?sslpassword=secret", "not encrypted"),
        ("postgres://u:secret@db/forebay?connect_timeout=2s", "whole number of seconds"),
    ] {
        let error = url.parse::<DatabaseUrl>().unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
    let url: DatabaseUrl = "postgresql://u:secret@[::1]:6432/forebay".parse().unwrap();
    assert_eq!(format!("{url:?}"), "DatabaseUrl(::1:6432/forebay)");
}

#[test]
fn hosts_are_listed_as_in_libpq() {
    for (url, expected) in [
        ("postgres://u:a,b@h1:1,[::1]:2,h3:3/db?target_session_attrs=read-write", "h1:1,::1:2,h3:3/db"),
        ("postgres:///db?host=a,::1&port=1,2&connect_timeout=3&keepalives=1", "a:1,::1:2/db"),
        ("postgres://u:p@/db?host=a,b&port=7", "a:7,b:7/db"),
        ("postgres://ignored:7?host=a,b&dbname=db&password=p", "a:7,b:7/db"),
        ("postgres://%2Frun%2Fpostgresql:1,b:2/db", "/run/postgresql:1,b:2/db"),
        ("postgres:///db?hostaddr=10.0.0.1,10.0.0.2&port=1", "10.0.0.1:1,10.0.0.2:1/db"),
        ("mysql://u:p@a,b:1/db", "a:3306,b:1/db"),
    ] {
        assert_eq!(format!("{:?}", url.parse::<DatabaseUrl>().unwrap()), format!("DatabaseUrl({expected})"));
    }
}

#[apply(local_servers)]
#[tokio::test]
async fn altered_table_stops_the_start() {
    let changes: &[_] = match Backend::current() {
        Backend::Postgres => &[("SET UNLOGGED", "is unlogged")],
        _ => &[
            ("CONVERT TO CHARACTER SET latin1", "instead of utf8mb4_bin"),
            ("DROP PRIMARY KEY", "has no primary key"),
            ("ENGINE = MyISAM", "instead of InnoDB"),
        ],
    };
    let url = Backend::current().create_database();
    let directory = TempDir::new().unwrap();
    let options = StoreOptions { database_url: Some(url.parse().unwrap()), ..options(&directory) };
    server::migrate(&url.parse().unwrap()).await.unwrap();
    database::execute(&url, "CREATE TABLE theirs (note VARCHAR(9))").unwrap();
    Store::open(options.clone(), Env::system()).await.unwrap().close().await;
    for (change, expected) in changes {
        database::execute(&url, &format!("ALTER TABLE mark {change}")).unwrap();
        let error = Store::open(options.clone(), Env::system()).await.err().unwrap().to_string();
        assert!(error.contains("`mark`") && error.contains(expected), "{error}");
    }
}

#[apply(postgres_and_pgbouncer)]
#[tokio::test]
async fn transactions_override_an_asynchronous_commit() {
    let url = create_database_url();
    database::execute(&url, &format!("ALTER DATABASE {} SET synchronous_commit = off", database::name(&url))).unwrap();
    let fixture = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.connection().begin();
    assert_eq!(raw.count("SELECT count(*) WHERE current_setting('synchronous_commit') = 'on'").await, 1);
}

#[apply(server_engines)]
#[tokio::test]
async fn reconnect_replaces_every_connection() {
    let (proxy, url) = Proxy::for_url(&create_database_url()).unwrap();
    let fixture = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    fixture.emit(vec![fixture.message("sink", START)]).await;
    fixture.store.queries().stats().await.unwrap();
    proxy.freeze_existing();
    fixture.store.reconnect();
    let requests = async {
        fixture.store.queries().stats().await.unwrap();
        fixture.emit(vec![fixture.message("sink", START)]).await;
    };
    // A request on a frozen connection would take at least 30 s.
    tokio::time::timeout(Duration::from_secs(25), requests).await.unwrap();
}

/// If all open connections stop responding while new ones work, the first transaction that times out makes the host
/// replace all of them and repeat its reads. Without a pooler, the host also ends their sessions.
#[apply(server_engines)]
#[tokio::test]
async fn silent_connections_are_given_up_together() {
    let direct = create_database_url();
    let (proxy, url) = Proxy::for_url(&direct).unwrap();
    let fixture = Fixture::with(|options| {
        options.database_url = Some(url.parse().unwrap());
        options.timeouts = TransactionTimeouts::for_lease(Duration::from_secs(6));
    })
    .await;
    fixture.emit(vec![fixture.message("sink", START)]).await;
    fixture.store.probe().await.unwrap();
    fixture.store.queries().stats().await.unwrap();
    proxy.freeze_existing();
    let sessions = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
    let is_direct = Backend::current() == Backend::Postgres;
    let list = || if is_direct { database::query(&direct, sessions).unwrap() } else { Vec::new() };
    let frozen = list();

    // Without the failure of the write, the read would fail when it times out.
    let write = || fixture.store.write_urgent("test", |_| Box::pin(async { Ok(()) }));
    let (read, written) = tokio::join!(fixture.store.queries().stats(), write());
    assert!(read.is_ok() && written.is_err());
    assert_eq!(fixture.emit(vec![fixture.message("sink", START)]).await.len(), 1, "no other write should time out");
    write().await.unwrap();
    wait_until(async || !list().iter().any(|pid| frozen.contains(pid))).await;
}
