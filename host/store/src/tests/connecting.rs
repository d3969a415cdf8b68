//! URLs, authentication and TLS.

use forebay_testkit::database::{DatabaseServer, Product, ServerOptions};
use forebay_testkit::local_servers;

use super::*;
use crate::engine::server;

/// Logs in, and returns whether the server reports the connection as encrypted.
async fn is_encrypted(url: &str) -> Result<bool, String> {
    let mut session = server::session(&url.parse()?).await.map_err(|error| error.to_string())?;
    let sql = session.engine().unless_mysql(
        "SELECT '', coalesce(cipher, '') FROM pg_stat_ssl WHERE pid = pg_backend_pid()",
        "SHOW SESSION STATUS LIKE 'Ssl_cipher'",
    );
    let (_, cipher): (String, String) = session.connection().query_one(Query::unchecked(sql)).await.unwrap();
    Ok(!cipher.is_empty())
}

// SQL-3
#[apply(local_servers)]
#[tokio::test]
async fn login_verifies_password_and_certificate() {
    let product = Backend::current().product().unwrap();
    let server = DatabaseServer::start_with(product, ServerOptions { tls: true, ..ServerOptions::default() }).unwrap();
    let by_address = server.create_database().unwrap();
    // The certificate lists only the name.
    let by_name = by_address.replace("127.0.0.1", "localhost");
    let ca = server.ca_file().display().to_string();
    for (url, expected) in [
        (format!("{by_name}?sslmode=disable"), Ok(false)),
        (by_name.clone(), Ok(true)),
        (format!("{by_address}?ssl-mode=REQUIRED"), Ok(true)),
        (format!("{by_name}?sslmode=verify-full&sslrootcert={ca}"), Ok(true)),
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
    let url = format!("{by_name}?sslrootcert={ca}").parse().unwrap();
    let fixture = Fixture::with(|options| options.database_url = Some(url)).await;
    assert_eq!(fixture.emit(vec![fixture.message("sink", START)]).await.len(), 1);
    fixture.store.close().await;
}

// SQL-3
#[apply(local_servers)]
#[tokio::test]
async fn verification_never_falls_back_to_plaintext() {
    let url = create_database_url();
    let error = is_encrypted(&format!("{url}?sslmode=verify-full")).await.unwrap_err();
    assert!(error.contains("TLS") || error.contains("certificate"), "{error}");
}

// SQL-3
#[test]
fn invalid_url_is_explained_without_its_password() {
    for (url, expected) in [
        ("oracle://u:secret@db/forebay", "unsupported URL scheme"),
        ("postgres://u:secret@db", "missing database name"),
        ("postgres://u:1/secret@db/forebay", "percent-encode"),
        ("mysql://u:secret@db/forebay?ssl_mode=required", "unknown URL parameter `ssl_mode`"),
        ("postgres://u:secret@db/forebay?sslmode=on", "invalid sslmode"),
        ("mysql://u:secret@db/forebay?dialect=other", "invalid dialect"),
    ] {
        let error = url.parse::<DatabaseUrl>().unwrap_err();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
    let url: DatabaseUrl = "postgresql://u:secret@[::1]:6432/forebay".parse().unwrap();
    assert_eq!(format!("{url:?}"), "DatabaseUrl(::1:6432/forebay)");
}
