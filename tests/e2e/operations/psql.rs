//! Logins to PostgreSQL, compared with those of `psql` under the same URL and environment.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, ensure};
use forebay_testkit::database::{self, DatabaseServer, Product, ServerOptions};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::support::paths;

const MODES: [&str; 6] = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

/// The databases, each with the line of `pg_hba.conf` that admits its user.
const DATABASES: [(&str, &str, &str); 6] = [
    ("scram", "host", "scram-sha-256"),
    ("encrypted", "hostssl", "scram-sha-256"),
    ("plain", "hostnossl", "scram-sha-256"),
    ("clear", "host", "password"),
    ("trusted", "host", "trust"),
    ("certified", "hostssl", "cert"),
];

/// Makes the certificates. `own`, `old` and `client` follow PostgreSQL's manual. Since OpenSSL 3.2, version 1 has to be
/// asked for.
const CERTIFICATES: &str = "
    request() { name=$1 subject=/CN=$2; shift 2; openssl req -new -nodes -keyout $name.key -subj $subject \"$@\"; }
    version_1() {
        request $1 $2 -x509 -x509v1 -config /dev/null -CA $3.pem -CAkey $3.key -out $1.pem ||
            request $1 $2 | openssl x509 -req -CA $3.pem -CAkey $3.key -out $1.pem
        openssl x509 -in $1.pem -text | grep 'Version: 1'
    }
    end_entity() { request \"$@\" -x509 -config /dev/null -addext basicConstraints=CA:FALSE -out $1.pem; }
    request own db.test -x509 -out own.pem
    request root root -x509 -out root.pem
    request limited limited -x509 -addext 'nameConstraints=critical,permitted;DNS:other.test' -out limited.pem
    end_entity no-authority no-authority
    version_1 client forebay root
    version_1 old db.test root
    version_1 forged db.test no-authority
    end_entity common-name db.test -CA root.pem -CAkey root.key
    end_entity outside db.test -CA limited.pem -CAkey limited.key
    end_entity reissued db.test -CA root.pem -CAkey root.key -addext subjectAltName=DNS:db.test -sha384
    end_entity self-signed db.test -addext subjectAltName=DNS:db.test
    end_entity delegated db.test -CA no-authority.pem -CAkey no-authority.key -addext subjectAltName=DNS:db.test
    printf '%s\\n' 'other:*:*:*:wrong' '*:*:scram:forebay:forebay' > passwords
    chmod 600 passwords *.key";

/// Server certificates for `db.test`, each with its issuer, a mode, and the logins of `psql` and of Forebay.
const VERIFICATIONS: [(&str, &str, &str, Login, Login); 13] = [
    ("reissued", "root", "verify-ca", Login::Encrypted, Login::Encrypted),
    ("reissued", "root", "verify-full", Login::Encrypted, Login::Encrypted),
    ("self-signed", "self-signed", "verify-full", Login::Encrypted, Login::Encrypted),
    // A common name outside its issuer's name constraints.
    ("outside", "limited", "verify-full", Login::Refused, Login::Refused),
    // Version 1, signed by a certificate that is no authority.
    ("forged", "no-authority", "verify-ca", Login::Refused, Login::Refused),
    ("forged", "no-authority", "verify-full", Login::Refused, Login::Refused),
    // rustls is stricter: it refuses a name that is only the common name, version 1, and an authority's own certificate.
    ("common-name", "root", "verify-ca", Login::Encrypted, Login::Encrypted),
    ("common-name", "root", "verify-full", Login::Encrypted, Login::Refused),
    ("old", "root", "verify-ca", Login::Encrypted, Login::Refused),
    ("old", "root", "verify-full", Login::Encrypted, Login::Refused),
    ("own", "own", "verify-ca", Login::Encrypted, Login::Refused),
    ("own", "own", "verify-full", Login::Encrypted, Login::Refused),
    // rustls is laxer: it takes every certificate in `sslrootcert` for an authority.
    ("delegated", "no-authority", "verify-full", Login::Refused, Login::Encrypted),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Login {
    Refused,
    Plain,
    Encrypted,
}

struct Comparison {
    server: DatabaseServer,
    files: tempfile::TempDir,
    logins: u32,
    /// What the latest client wrote to its standard error.
    stderr: String,
    differences: String,
}

impl Comparison {
    async fn start() -> anyhow::Result<Self> {
        let files = tempfile::tempdir()?;
        let made = Command::new("sh").args(["-ec", CERTIFICATES]).current_dir(&files).output().await?;
        ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let arguments = vec!["--log_connections=on".to_owned()];
        let options = ServerOptions { tls: true, arguments, ..ServerOptions::default() };
        let mut server = DatabaseServer::start_with(Product::Postgres, options)?;
        server.execute("ALTER USER forebay PASSWORD 'forebay'")?;
        let mut rules = "local all all trust\n".to_owned();
        for (name, transport, method) in DATABASES {
            server.execute(&format!("CREATE DATABASE {name} OWNER forebay"))?;
            writeln!(rules, "{transport} {name} forebay all {method}")?;
        }
        std::fs::write(server.data_dir().join("pg_hba.conf"), rules)?;
        std::fs::copy(server.ca_file(), files.path().join("ca.pem"))?;
        std::fs::write(server.ca_file(), std::fs::read(files.path().join("root.pem"))?)?;
        server.execute(&format!("ALTER SYSTEM SET ssl_ca_file = '{}'", server.ca_file().display()))?;
        server.kill_and_restart()?;
        Ok(Self { server, files, logins: 0, stderr: String::new(), differences: String::new() })
    }

    fn use_certificate(&mut self, name: &str) -> anyhow::Result<()> {
        for extension in ["pem", "key"] {
            let contents = std::fs::read(self.files.path().join(name).with_extension(extension))?;
            std::fs::write(self.server.ca_file().with_file_name("server").with_extension(extension), contents)?;
        }
        self.server.kill_and_restart()
    }

    /// A case is the end of a URL, and then environment variables. The URL starts at the host, or at the user.
    async fn log_in(&mut self, mut command: Command, case: &str) -> anyhow::Result<Login> {
        self.logins += 1;
        let name = format!("login-{}-", self.logins);
        let variables = case.split(' ').skip(1).filter_map(|variable| variable.split_once('='));
        command.current_dir(&self.files).env("HOME", self.files.path()).envs(variables);
        command.env("PGAPPNAME", &name).env("PGPORT", self.server.address().port().to_string());
        let output = command.output().await?;
        self.stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if !output.status.success() {
            return Ok(Login::Refused);
        }
        let log = self.server.log()?;
        let line = log.lines().rfind(|line| line.contains("connection authorized") && line.contains(&name));
        Ok(if line.context("no login was logged")?.contains("SSL enabled") { Login::Encrypted } else { Login::Plain })
    }

    async fn forebay(&mut self, case: &str) -> anyhow::Result<Login> {
        self.log_in(migrate(&url(case)), case).await
    }

    async fn psql(&mut self, case: &str) -> anyhow::Result<Login> {
        let mut psql = Command::new("psql");
        psql.args(["--no-password", "--command=SELECT 1", &url(case)]);
        self.log_in(psql, case).await
    }

    /// Returns what `psql` did.
    async fn compare(&mut self, case: &str) -> anyhow::Result<Login> {
        let expected = self.psql(case).await?;
        let found = self.forebay(case).await?;
        if found != expected {
            writeln!(self.differences, "{case}: {found:?}, but {expected:?} with psql")?;
        }
        Ok(expected)
    }
}

fn url(case: &str) -> String {
    let end = case.split(' ').next().unwrap_or_default();
    format!("postgres://{}{end}", if end.contains('@') { "" } else { "forebay:forebay@" })
}

fn migrate(url: &str) -> Command {
    let mut command = Command::new(paths::binary());
    command.arg("migrate").env("FOREBAY_DATABASE_URL", url);
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn impostor_does_not_get_the_password() -> anyhow::Result<()> {
    const NO_TLS: &[u8] = b"N";
    const CLEAR_TEXT_PASSWORD: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
    for (variable, value, leaks) in [
        ("PGSSLMODE", "prefer", true),
        ("PGSSLMODE", "requir", false),
        ("PGREQUIRESSL", "1", false),
        ("PGCHANNELBINDING", "require", false),
        ("PGREQUIREAUTH", "scram-sha-256", false),
        ("PGSSLROOTCERT", "system", false),
        ("PGSERVICE", "production", false),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = database::with_address("postgres://forebay:secret@localhost/forebay", listener.local_addr()?);
        let mut client = migrate(&url).env(variable, value).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        let impostor = async {
            let (mut socket, _) = listener.accept().await?;
            let mut received = vec![0; 4096];
            for answer in [NO_TLS, CLEAR_TEXT_PASSWORD] {
                if socket.read(&mut received).await? > 0 {
                    socket.write_all(answer).await?;
                }
            }
            let length = socket.read(&mut received).await?;
            anyhow::Ok(String::from_utf8_lossy(&received[..length]).contains("secret"))
        };
        let has_leaked = tokio::select! {
            biased;
            has_leaked = impostor => has_leaked?,
            _ = client.wait() => false,
        };
        assert_eq!(has_leaked, leaks, "{variable}={value}");
    }
    Ok(())
}

/// These make more than a hundred logins. In CI, the store's tests check passwords and certificates.
mod extended {
    use super::*;

    /// On PostgreSQL, a setting that protects the login is either honoured or refused, whether it is in the URL or in
    /// the environment.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs postgres"]
    async fn logins_agree_with_psql() -> anyhow::Result<()> {
        let mut comparison = Comparison::start().await?;
        let socket = comparison.server.ca_file().parent().map(Path::to_owned).context("no directory")?;
        let mut logins = Vec::new();
        for mode in MODES {
            let authority = if mode.starts_with("verify") { "&sslrootcert=ca.pem" } else { "" };
            for target in ["localhost/encrypted", "localhost/plain", "127.0.0.1/scram"] {
                logins.push(comparison.compare(&format!("{target}?sslmode={mode}{authority}")).await?);
            }
            logins.push(
                comparison.compare(&format!("/scram?host={}&sslmode={mode}{authority}", socket.display())).await?,
            );
        }
        assert_eq!(logins.iter().filter(|login| **login == Login::Refused).count(), 5, "psql: {logins:?}");
        for (case, expected) in [
            ("localhost/scram?sslmode=verify-ca", Login::Refused),
            ("localhost/scram?sslmode=verify-ca&sslrootcert=root.pem", Login::Refused),
            ("localhost/scram?sslmode=require PGSSLROOTCERT=root.pem", Login::Refused),
            ("localhost/scram PGSSLMODE=verify-full PGSSLROOTCERT=ca.pem", Login::Encrypted),
            ("localhost/scram PGSSLMODE=verify-fll", Login::Refused),
            ("localhost/scram?sslmode=require&channel_binding=require", Login::Encrypted),
            ("localhost/plain?channel_binding=require", Login::Refused),
            ("localhost/clear", Login::Encrypted),
            ("localhost/clear PGCHANNELBINDING=require", Login::Refused),
            ("localhost/trusted?channel_binding=require", Login::Refused),
            ("localhost/scram PGGSSENCMODE=require", Login::Refused),
            ("localhost/certified?sslcert=client.pem&sslkey=client.key", Login::Encrypted),
            ("localhost/certified", Login::Refused),
            ("forebay:wrong@localhost/scram", Login::Refused),
            ("forebay@localhost/scram?passfile=passwords", Login::Encrypted),
            ("forebay@/ PGHOST=localhost PGDATABASE=scram PGPASSWORD=forebay", Login::Encrypted),
        ] {
            assert_eq!(comparison.compare(case).await?, expected, "psql: {case}");
        }
        // `psql` has `require_auth` only since version 16. The last cases are where Forebay is stricter on purpose.
        for (case, expected) in [
            ("localhost/scram?require_auth=scram-sha-256", Login::Encrypted),
            ("localhost/trusted?require_auth=!password,!md5", Login::Encrypted),
            ("localhost/trusted?require_auth=scram-sha-256", Login::Refused),
            ("localhost/clear?require_auth=!password", Login::Refused),
            ("localhost/scram?require_auth=scram", Login::Refused),
            ("localhost/plain?sslmode=prefer&sslrootcert=root.pem", Login::Refused),
            ("localhost/scram PGSSLCRL=missing.pem", Login::Refused),
        ] {
            assert_eq!(comparison.forebay(case).await?, expected, "{case}");
        }
        for (case, reason) in [
            ("localhost/trusted?channel_binding=require", "needs scram-sha-256 over TLS"),
            ("localhost/clear?require_auth=!password", "which require_auth forbids"),
        ] {
            comparison.forebay(case).await?;
            let stderr = &comparison.stderr;
            assert!(stderr.contains(reason) && !stderr.contains("error communicating"), "{case}: {stderr}");
        }

        comparison.server.execute("ALTER SYSTEM SET ssl_max_protocol_version = 'TLSv1.2'")?;
        comparison.server.kill_and_restart()?;
        comparison.compare("localhost/scram?sslmode=require PGSSLMINPROTOCOLVERSION=TLSv1.3").await?;
        comparison.server.execute("ALTER SYSTEM RESET ssl_max_protocol_version")?;
        comparison.server.kill_and_restart()?;
        comparison.compare("localhost/scram?sslmode=require PGSSLMINPROTOCOLVERSION=TLSv1.3").await?;
        assert!(comparison.differences.is_empty(), "{}", comparison.differences);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs postgres"]
    async fn certificates_are_verified_as_by_psql_except_where_listed() -> anyhow::Result<()> {
        const TARGET: &str = "db.test/scram?hostaddr=127.0.0.1";
        let mut comparison = Comparison::start().await?;
        for verifications in VERIFICATIONS.chunk_by(|first, second| first.0 == second.0) {
            let (certificate, issuer, ..) = verifications[0];
            comparison.use_certificate(certificate)?;
            for &(_, _, mode, with_psql, with_forebay) in verifications {
                let case = format!("{TARGET}&sslmode={mode}&sslrootcert={issuer}.pem");
                assert_eq!(
                    comparison.psql(&case).await?,
                    with_psql,
                    "psql: {certificate}: {mode}: {}",
                    comparison.stderr
                );
                assert_eq!(
                    comparison.forebay(&case).await?,
                    with_forebay,
                    "{certificate}: {mode}: {}",
                    comparison.stderr
                );
                if (with_psql, with_forebay) == (Login::Encrypted, Login::Refused) {
                    assert!(comparison.stderr.contains("reissue it with"), "{certificate}: {}", comparison.stderr);
                }
            }
            for (case, expected) in [
                (format!("{TARGET}&sslmode=require&channel_binding=require"), Login::Encrypted),
                (format!("{TARGET}&sslmode=verify-ca&sslrootcert=ca.pem"), Login::Refused),
                (format!("127.0.0.1/scram?sslmode=verify-full&sslrootcert={issuer}.pem"), Login::Refused),
            ] {
                assert_eq!(comparison.compare(&case).await?, expected, "psql: {certificate}: {case}");
            }
        }
        // TLS 1.2 has a signature check of its own, which must accept version 1 too if the mode verifies nothing.
        comparison.server.execute("ALTER SYSTEM SET ssl_max_protocol_version = 'TLSv1.2'")?;
        comparison.use_certificate("old")?;
        assert_eq!(comparison.compare(&format!("{TARGET}&channel_binding=require")).await?, Login::Encrypted);
        assert!(comparison.differences.is_empty(), "{}", comparison.differences);
        Ok(())
    }
}
