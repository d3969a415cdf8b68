//! MariaDB, MySQL, OceanBase and PostgreSQL servers with default settings, except for capacity.
//!
//! Clients connect over TCP as an ordinary user with a password. The superuser connects through a Unix socket.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, ensure};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, DnValue, IsCa, KeyPair};
use rustix::process::{Pid, Signal, kill_process};

use super::daemon::{ChildProcess, Home, find_binary, wait_until};
use crate::needs;
use crate::paths::fast_temp_dir;
use crate::process::free_address;

pub(super) const USER: &str = "forebay";
const PASSWORD: &str = "test-password";
/// [`PASSWORD`] hashed with 2 iterations. The usual 4,096 would dominate the run time of unoptimized tests.
pub(super) const SCRAM_VERIFIER: &str = "SCRAM-SHA-256$2:Zm9yZWJheS10ZXN0LWtpdA==$\
     j3A2m02q4BazjLBNXt9JMVOT/JXEEkU1o055HoJonOA=:O7PY+QdiJm69qiKs0Q9y68Eas7KL3gUWeA1Uc+rDA8U=";

/// A database server product.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Product {
    /// MariaDB.
    MariaDb,
    /// MySQL. It is not looked for on the `PATH`, because MariaDB also installs a `mysqld`. `MYSQLD` may name it.
    MySql,
    /// seekdb, the single-node build of OceanBase. `SEEKDB` may name it. TLS, snapshots and failovers are not implemented.
    OceanBase,
    /// PostgreSQL.
    Postgres,
}

impl Product {
    /// Returns whether the product is installed.
    pub fn is_installed(self) -> bool {
        self.binary().is_ok()
    }

    pub(super) fn binary(self) -> anyhow::Result<PathBuf> {
        let group = format!("{self:?}").to_lowercase();
        needs::declared(&group);
        let binary = match self {
            Self::MariaDb => find_binary("mariadbd"),
            Self::MySql => return needs::configurable_program("mysql", "MYSQLD", "mysql/bin/mysqld"),
            Self::OceanBase => return needs::configurable_program("oceanbase", "SEEKDB", "oceanbase/bin/seekdb"),
            // Its other programs are next to the file that a link leads to.
            Self::Postgres => find_binary("postgres").and_then(|path| path.canonicalize().ok()),
        };
        binary.with_context(|| format!("{self:?} is not installed: run `.ci/setup {group}`"))
    }
}

/// Options for [`DatabaseServer::start_with`].
#[derive(Debug, Clone, Default)]
pub struct ServerOptions {
    /// Offers TLS, with a certificate for `localhost` issued by [`DatabaseServer::ca_file`].
    pub tls: bool,
    /// Keeps the data in the default temporary directory instead of tmpfs, so that commits have their real cost.
    pub on_disk: bool,
    /// Runs the server as `nobody` if the test runs as root. PostgreSQL always does.
    pub unprivileged: bool,
    /// Additional settings, each of the form `--name=value`.
    pub arguments: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(&'static str, String)>,
}

/// A running server, stopped on drop.
pub struct DatabaseServer {
    product: Product,
    pub(super) options: ServerOptions,
    address: SocketAddr,
    databases: AtomicU32,
    process: Option<ChildProcess>,
    pub(super) home: Home,
}

/// A copy of a server's data, deleted on drop.
pub struct Snapshot(Home);

impl DatabaseServer {
    /// Starts an empty server and waits until it accepts queries.
    pub fn start(product: Product) -> anyhow::Result<Self> {
        Self::start_with(product, ServerOptions::default())
    }

    /// Like [`DatabaseServer::start`], with options.
    pub fn start_with(product: Product, options: ServerOptions) -> anyhow::Result<Self> {
        let mut server = Self::prepare(product, options)?;
        server.launch_empty()?;
        Ok(server)
    }

    /// Starts a server that has no data directory, and creates the ordinary user.
    pub(super) fn launch_empty(&mut self) -> anyhow::Result<()> {
        self.initialize()?;
        self.launch()?;
        self.execute(&match self.product {
            Product::Postgres => format!("CREATE USER {USER} PASSWORD '{SCRAM_VERIFIER}'"),
            _ => format!("CREATE USER {USER} IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON `forebay%`.* TO {USER}"),
        })
    }

    /// Leaves the server running after this process has ended, until the process `owner` ends.
    pub(super) fn hand_over(self, owner: Pid) -> anyhow::Result<()> {
        let process = self.process.context("the server is not running")?;
        self.home.hand_over(process, owner)
    }

    /// Returns the TCP address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the PEM certificate of the authority that issued the server's certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.home.path.join("ca.pem")
    }

    /// Restarts the server with a certificate that names a public authority as its issuer, but has a false signature.
    pub fn forge_public_certificate(&mut self) -> anyhow::Result<()> {
        let mut authority = CertificateParams::default();
        authority.distinguished_name = DistinguishedName::new();
        for (kind, text) in [
            (DnType::CountryName, "US"),
            (DnType::OrganizationName, "Internet Security Research Group"),
            (DnType::CommonName, "ISRG Root X2"),
        ] {
            authority.distinguished_name.push(kind, DnValue::PrintableString(text.try_into()?));
        }
        issue_certificate(&self.home, &CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?)?;
        self.kill_and_restart()
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.home.path.join("data")
    }

    /// Returns everything that the server has logged.
    pub fn log(&self) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(self.home.path.join("log"))?).into_owned())
    }

    /// Sets additional environment variables, which apply from the next restart.
    pub fn set_env(&mut self, env: Vec<(&'static str, String)>) {
        self.home.env = env;
    }

    /// Creates an empty database. Returns its URL.
    pub fn create_database(&self) -> anyhow::Result<String> {
        let name = format!("forebay_{}", self.databases.fetch_add(1, Ordering::Relaxed));
        self.execute(&match self.product {
            Product::Postgres => format!("CREATE DATABASE {name} OWNER {USER}"),
            _ => format!("CREATE DATABASE {name}"),
        })?;
        Ok(self.url(&name))
    }

    /// Executes `sql` as the superuser.
    pub fn execute(&self, sql: &str) -> anyhow::Result<()> {
        super::execute(&self.superuser_url(), sql)
    }

    /// Like [`Self::execute`], and returns the first column of each row as text.
    pub fn query(&self, sql: &str) -> anyhow::Result<Vec<String>> {
        super::query(&self.superuser_url(), sql)
    }

    /// Kills the server and restarts it, which runs crash recovery.
    pub fn kill_and_restart(&mut self) -> anyhow::Result<()> {
        self.kill();
        self.launch()
    }

    /// Like [`Self::kill_and_restart`]. Returns a line of the log that shows the recovery, if there is one.
    pub fn crash(&mut self) -> anyhow::Result<Option<String>> {
        if self.product != Product::OceanBase {
            let start = self.log()?.len();
            self.kill_and_restart()?;
            return Ok(self.log()?[start..].lines().find(|line| line.contains("recovery")).map(str::to_owned));
        }
        // OceanBase writes its diagnostics to a file of its own, which it rotates.
        let path = self.data_dir().join("log/seekdb.log");
        self.kill();
        std::fs::write(&path, "")?;
        self.launch()?;
        let log = std::fs::read(path)?;
        Ok(String::from_utf8_lossy(&log).lines().find(|line| line.contains("[Replay Tx]")).map(str::to_owned))
    }

    /// Like [`Self::kill_and_restart`], and blocks for `absence` in between.
    pub fn kill_for(&mut self, absence: std::time::Duration) -> anyhow::Result<()> {
        self.kill();
        std::thread::sleep(absence);
        self.launch()
    }

    /// Copies the data of all databases. The server keeps its connections, but only PostgreSQL keeps answering.
    pub fn snapshot(&self) -> anyhow::Result<Snapshot> {
        let copy = self.home.sibling()?;
        if self.product == Product::Postgres {
            let port = self.address.port();
            let arguments = format!("-D data -h ~ -p {port} -U root --checkpoint=fast --no-sync --no-manifest");
            copy.run(&self.product.binary()?.with_file_name("pg_basebackup"), &self.expand(&arguments))?;
        } else {
            // The files of a stopped process are what a crash would leave.
            let pid = self.home.read_pid("pid")?;
            kill_process(pid, Signal::STOP)?;
            let copied = wait_until(|| ensure_stopped(pid))
                .and_then(|()| copy.run(Path::new("cp"), &self.expand("-a ~/data data")));
            kill_process(pid, Signal::CONT)?;
            copied?;
        }
        Ok(Snapshot(copy))
    }

    /// Kills the server and restarts it at the same address, with the data of `snapshot`.
    ///
    /// The server keeps its identity and, on PostgreSQL, its timeline, so only the data shows that it went back.
    pub fn restore(&mut self, snapshot: &Snapshot) -> anyhow::Result<()> {
        self.replace_data(snapshot)?;
        self.launch()
    }

    /// Kills the server and returns a new primary with a copy of its data. This server comes back read-only.
    pub fn fail_over(&mut self) -> anyhow::Result<Self> {
        self.kill();
        let mut primary = Self::prepare(self.product, self.options.clone())?;
        primary.home.run(Path::new("cp"), &self.expand("-a ~/data data"))?;
        primary.launch()?;
        match self.product {
            Product::Postgres => self.home.write("data/standby.signal", "")?,
            _ => self.options.arguments.push("--read-only".to_owned()),
        }
        self.launch()?;
        Ok(primary)
    }

    pub(super) fn url(&self, database: &str) -> String {
        let scheme = if self.product == Product::Postgres { "postgres" } else { "mysql" };
        format!("{scheme}://{USER}:{PASSWORD}@{}/{database}", self.address)
    }

    pub(super) fn kill(&mut self) {
        self.process = None;
    }

    /// Kills the server and deletes its data directory.
    pub(super) fn erase_data(&mut self) -> anyhow::Result<()> {
        self.kill();
        self.home.run(Path::new("rm"), &self.expand("-rf data"))
    }

    /// Kills the server and gives it the data of `snapshot`.
    pub(super) fn replace_data(&mut self, snapshot: &Snapshot) -> anyhow::Result<()> {
        self.erase_data()?;
        let source = snapshot.0.path.join("data").display().to_string();
        self.home.run(Path::new("cp"), &["-a".to_owned(), source, "data".to_owned()])
    }

    pub(super) fn superuser_url(&self) -> String {
        self.superuser_url_of(if self.product == Product::Postgres { "postgres" } else { "" })
    }

    pub(super) fn superuser_url_of(&self, database: &str) -> String {
        let (home, port) = (self.home.path.display(), self.address.port());
        match self.product {
            Product::Postgres => format!("postgres://root@localhost:{port}/{database}?host={home}&sslmode=disable"),
            Product::OceanBase => {
                format!("mysql://root@localhost/{database}?socket={home}/data/run/sql.sock&ssl-mode=disabled")
            }
            _ => format!("mysql://root@localhost/{database}?socket={home}/socket&ssl-mode=disabled"),
        }
    }

    /// Creates a server that has no data and is not running.
    pub(super) fn prepare(product: Product, options: ServerOptions) -> anyhow::Result<Self> {
        let parent = if options.on_disk { std::env::temp_dir() } else { fast_temp_dir() };
        let unprivileged = options.unprivileged || product == Product::Postgres;
        let mut home = if unprivileged { Home::unprivileged(&parent)? } else { Home::new(&parent)? };
        home.env.clone_from(&options.env);
        if options.tls {
            write_certificates(&home)?;
        }
        Ok(Self { product, options, address: free_address()?, databases: AtomicU32::new(0), process: None, home })
    }

    fn initialize(&self) -> anyhow::Result<()> {
        let (program, arguments) = match self.product {
            Product::MariaDb => (
                find_binary("mariadb-install-db").context("MariaDB is not installed: run `.ci/setup mariadb`")?,
                "--no-defaults --datadir=~/data --auth-root-authentication-method=normal --skip-test-db",
            ),
            Product::MySql => (self.product.binary()?, "--no-defaults --datadir=~/data --initialize-insecure"),
            // It initializes itself when it first starts.
            Product::OceanBase => return Ok(std::fs::create_dir(self.data_dir())?),
            Product::Postgres => (
                self.product.binary()?.with_file_name("initdb"),
                "--pgdata=~/data --username=root --auth-local=trust --auth-host=scram-sha-256 --encoding=UTF8 --no-sync",
            ),
        };
        self.home.run(&program, &self.expand(arguments))
    }

    pub(super) fn launch(&mut self) -> anyhow::Result<()> {
        // `--user` permits running as root and is ignored for other users.
        const MYSQL_FAMILY: &str = "--no-defaults --user=root --datadir=~/data --socket=~/socket --pid-file=~/pid \
             --bind-address=127.0.0.1 --skip-name-resolve --innodb-buffer-pool-size=256M";
        let (base, tls, signal) = match self.product {
            // SIGQUIT is PostgreSQL's crash: unlike SIGKILL it also ends the backends and frees the shared memory.
            Product::Postgres => (
                "-D ~/data -k ~/ -h 127.0.0.1",
                "--ssl=on --ssl-cert-file=~/server.pem --ssl-key-file=~/server.key",
                "QUIT",
            ),
            Product::OceanBase => return self.launch_oceanbase(),
            _ => (MYSQL_FAMILY, "--ssl-ca=~/ca.pem --ssl-cert=~/server.pem --ssl-key=~/server.key", "KILL"),
        };
        let specific = match self.product {
            // A large event must fit in the redo log.
            Product::MariaDb => "--innodb-log-file-size=256M",
            Product::MySql if self.options.tls => "--mysqlx=off",
            Product::MySql => "--mysqlx=off --tls-version=",
            Product::OceanBase | Product::Postgres => "",
        };
        let (tls, port) = (if self.options.tls { tls } else { "" }, self.address.port());
        let mut arguments = self.expand(&format!("{base} {specific} {tls} --port={port} --max-connections=1000"));
        arguments.extend_from_slice(&self.options.arguments);
        self.launch_program(&self.product.binary()?, &arguments, signal)
    }

    fn launch_oceanbase(&mut self) -> anyhow::Result<()> {
        // By default, it reports to its vendor.
        let mut arguments = vec!["TELEMETRY_ENABLED=false".to_owned(), self.product.binary()?.display().to_string()];
        arguments.extend(self.expand("--nodaemon --base-dir ~/data"));
        arguments.push(format!("--port={}", self.address.port()));
        arguments.extend_from_slice(&self.options.arguments);
        self.launch_program(Path::new("env"), &arguments, "KILL")?;
        // It listens on all interfaces, and its superuser has no password. It ignores this setting as an argument.
        self.execute("SET GLOBAL ob_tcp_invited_nodes = '127.0.0.1'")
    }

    /// Starts `program`, which is the server or starts it, and waits until the server accepts queries.
    pub(super) fn launch_program(&mut self, program: &Path, arguments: &[String], signal: &str) -> anyhow::Result<()> {
        self.process = Some(self.home.serve(program, arguments, signal, &self.superuser_url())?);
        Ok(())
    }

    /// Splits a command line, and replaces `~` with the server's directory.
    pub(super) fn expand(&self, arguments: &str) -> Vec<String> {
        let home = self.home.path.to_string_lossy();
        arguments.split_whitespace().map(|argument| argument.replace('~', &home)).collect()
    }
}

/// Fails unless all threads of a process have stopped.
fn ensure_stopped(pid: Pid) -> anyhow::Result<()> {
    for thread in std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()))? {
        let status = std::fs::read_to_string(thread?.path().join("status"))?;
        ensure!(status.contains("State:\tT"), "the server has not stopped");
    }
    Ok(())
}

fn write_certificates(home: &Home) -> anyhow::Result<()> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "Forebay test authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    home.write("ca.pem", &authority.pem())?;
    issue_certificate(home, &authority)
}

fn issue_certificate(home: &Home, authority: &CertifiedIssuer<'_, KeyPair>) -> anyhow::Result<()> {
    let key = KeyPair::generate()?;
    let certificate = CertificateParams::new(["localhost".to_owned()])?.signed_by(&key, authority)?;
    home.write("server.pem", &certificate.pem())?;
    home.write("server.key", &key.serialize_pem())
}
