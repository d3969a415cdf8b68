//! A temporary directory with a host's configuration, secrets, data and log.

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use tempfile::TempDir;

use super::process::{HostCommand, free_address};
use super::residency::Residency;

/// Tenant of test webhooks.
pub const TENANT: &str = "demo";
/// Signing secret for inbound GitHub webhooks.
pub const GITHUB_SECRET: &str = "It's a Secret to Everybody";
/// Signing secret for outbound messages.
pub const DESTINATION_SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
/// All deployments have the same key, so that any two can share a database.
const CREDENTIALS_KEY: &str = "the-credentials-key-of-all-test-hosts";
const DESTINATION_SECRET_NAME: &str = "notifications";

/// A host's temporary directory and start command.
pub struct Deployment {
    dir: TempDir,
    /// Command that starts the host. May be modified between restarts.
    pub host: HostCommand,
}

impl Deployment {
    /// Creates the directory. `settings` is TOML that is appended to the generated configuration.
    pub fn new(binary: PathBuf, packs: Vec<PathBuf>, settings: &str) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("forebay-").tempdir().context("creating a temporary directory")?;
        let path = |name: &str| dir.path().join(name);
        let secrets = path("secrets");
        std::fs::create_dir(&secrets)?;
        write_secret(&secrets.join("credentials.key"), CREDENTIALS_KEY)?;
        write_secret(&secrets.join("github"), GITHUB_SECRET)?;
        write_secret(&secrets.join(DESTINATION_SECRET_NAME), DESTINATION_SECRET)?;
        std::fs::write(path("forebay.toml"), format!("tenants = [\"{TENANT}\"]\n{settings}"))?;
        let mut host = HostCommand {
            binary,
            config: path("forebay.toml"),
            data: path("data"),
            secrets,
            packs,
            log: path("forebay.log"),
            intake: free_address()?,
            admin: free_address()?,
            limits: None,
            env: Vec::new(),
        };
        Residency::from_env()?.apply(&mut host);
        Ok(Self { dir, host })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Writes a secret to the host's secrets directory.
    pub fn add_secret(&self, name: &str, secret: &str) -> anyhow::Result<()> {
        write_secret(&self.host.secrets.join(name), secret)
    }
}

fn write_secret(path: &Path, secret: &str) -> anyhow::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    Ok(file.write_all(secret.as_bytes())?)
}

/// Configuration snippet that allows loopback destinations.
pub const LOOPBACK_ALLOWED: &str = "[publish]\nallow_networks = [\"127.0.0.0/8\"]\n";

/// Returns the configuration snippet for a local destination, with `extra` appended to its table.
pub fn destination(name: &str, address: SocketAddr, extra: &str) -> String {
    format!(
        "[destinations.{name}]\nurl = \"http://{address}/{name}\"\nsecret = \"{DESTINATION_SECRET_NAME}\"\n{extra}\n"
    )
}
