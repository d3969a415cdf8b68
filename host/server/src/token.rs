//! Provides the admin bearer token. If none is configured, the host generates one in its data directory, and announces
//! it to its user's commands.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use forebay_core::encoding;
use forebay_core::health::Finding;
use forebay_platform::env::Env;
use forebay_platform::local_hosts::Entry;
use forebay_platform::secrets::Secret;
use tempfile::NamedTempFile;

use super::{BoundListener, Launcher, RunningApp};
use forebay_config::{Config, TOKEN_BYTES_MIN};

/// The file with the generated token, in the data directory.
const GENERATED_FILE: &str = "admin.token";
/// Maximum size of the token file. Lines after the first are ignored.
const FILE_BYTES_MAX: u64 = 64 * 1_024;

/// Loads the configured token, if there is one. The file takes precedence over `FOREBAY_ADMIN_TOKEN`.
pub(super) fn load(config: &Config) -> Result<Option<Secret>, Finding> {
    let Some(path) = &config.admin.token_file else {
        return Ok(config.admin.token.as_ref().map(|token| Secret::new(token.as_bytes())));
    };
    read(path).map(Some).map_err(|reason| {
        Finding::critical("admin token", config.describe_problem("admin.token_file", &format!("is invalid: {reason}")))
    })
}

/// Returns the generated token, which the first start creates.
pub(super) fn load_generated(data: &Path, env: &Env) -> Result<Secret, Finding> {
    let path = data.join(GENERATED_FILE);
    if !path.exists() {
        generate(data, env).map_err(|error| {
            Finding::critical("admin token", format_args!("failed to create {}: {error}", path.display()))
                .with_remedy("free disk space, or set FOREBAY_ADMIN_TOKEN")
        })?;
    }
    let token = read(&path).map_err(|reason| {
        Finding::critical("admin token", reason).with_remedy("delete the file, so that the host generates another")
    })?;
    tracing::info!(file = %path.display(), "no admin token is configured: sign in with the generated one in this file");
    Ok(token)
}

/// Durably creates the file, which only the host's user can read. It is never left incomplete.
fn generate(data: &Path, env: &Env) -> io::Result<()> {
    let mut random = [0_u8; 32];
    env.entropy.fill(&mut random);
    let mut file = NamedTempFile::new_in(data)?;
    random.iter().try_for_each(|byte| write!(file, "{byte:02x}"))?;
    writeln!(file)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(data.join(GENERATED_FILE))?;
    File::open(data)?.sync_all()
}

/// Lets the commands of the host's user find the generated `token` of the admin listener.
pub(super) fn announce(admin: BoundListener, token: &Secret) -> BoundListener {
    match Entry::create(admin.addr, token) {
        Ok(entry) => BoundListener { listener: admin.listener.announced_by(entry), ..admin },
        Err(error) => {
            tracing::warn!(%error, "commands will not find the generated admin token: put it in FOREBAY_ADMIN_TOKEN");
            admin
        }
    }
}

impl RunningApp {
    /// Returns the admin token, whether it is configured or generated.
    pub fn admin_token(&self) -> String {
        String::from_utf8_lossy(self.own_launcher().token.expose()).into_owned()
    }

    /// Returns the console's URL. If the admin token is generated, the URL contains it, and so must not be logged.
    pub fn console_link(&self) -> String {
        let Launcher { config, admin, .. } = self.own_launcher();
        let url = forebay_admin::console_url(admin.listener.scheme(), admin.addr);
        // A browser sends the fragment to no server.
        if config.admin.has_token() { url } else { format!("{url}#token={}", self.admin_token()) }
    }

    /// Like [`Self::console_link`], but says where the token is instead of containing it.
    pub fn console_link_for_logs(&self) -> String {
        let Launcher { config, admin, .. } = self.own_launcher();
        let url = forebay_admin::console_url(admin.listener.scheme(), admin.addr);
        if config.admin.has_token() {
            return url;
        }
        format!("{url} (sign in with the token in the data directory's {GENERATED_FILE})")
    }

    fn own_launcher(&self) -> &Launcher {
        self.launcher.as_deref().expect("a host keeps its launcher until it shuts down")
    }
}

/// Reason why the token file yields no token. `file` is how the message refers to the file.
#[derive(Debug, thiserror::Error)]
enum TokenFileError {
    #[error("{file} cannot be read: {source}")]
    Unreadable { file: String, source: io::Error },
    #[error("{file} is not a regular file")]
    NotRegular { file: String },
    #[error("{file} is larger than {limit} bytes", limit = FILE_BYTES_MAX)]
    TooLarge { file: String },
    #[error("the first line of {file} is shorter than {limit} bytes", limit = TOKEN_BYTES_MIN)]
    TooShort { file: String },
}

/// Returns the first line of the token file.
fn read(path: &Path) -> Result<Secret, TokenFileError> {
    let text = read_file(path)?;
    let token = text.lines().next().unwrap_or_default().trim();
    if token.len() < TOKEN_BYTES_MIN {
        return Err(TokenFileError::TooShort { file: path.display().to_string() });
    }
    Ok(Secret::new(token.as_bytes()))
}

fn read_file(path: &Path) -> Result<String, TokenFileError> {
    // A path that does not exist may be the token itself, set under the wrong key, so errors must not quote it.
    let name = if path.exists() { path.display().to_string() } else { "the token file".to_owned() };
    let unreadable = |source: io::Error| TokenFileError::Unreadable { file: name.clone(), source };
    // Check before opening: opening a FIFO blocks until it has a writer, and a device may never reach EOF.
    if !std::fs::metadata(path).map_err(unreadable)?.is_file() {
        return Err(TokenFileError::NotRegular { file: name.clone() });
    }
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(TokenFileError::TooLarge { file: name });
    }
    let text = encoding::decode(&bytes).map_err(io::Error::from).map_err(unreadable)?;
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_error(path: &Path) -> String {
        read(path).unwrap_err().to_string()
    }

    #[test]
    fn token_file_may_have_a_byte_order_mark() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        let text = "\u{feff}a-token-of-20-letters\r\n";
        for bytes in [Vec::from(text), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read(&file).unwrap().expose(), b"a-token-of-20-letters");
        }
    }

    #[test]
    fn validates_token_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        std::fs::write(&file, "a-token-of-20-letters\na comment\n").unwrap();
        let token = read(&file).unwrap();
        assert_eq!(token.expose(), b"a-token-of-20-letters");
        std::fs::write(&file, "a".repeat(FILE_BYTES_MAX as usize + 1)).unwrap();
        assert!(read_error(&file).ends_with("is larger than 65536 bytes"));
        std::fs::write(&file, "short\n").unwrap();
        assert!(read_error(&file).ends_with("is shorter than 16 bytes"));
        assert_eq!(read_error(Path::new("/dev/zero")), "/dev/zero is not a regular file");
        assert!(read_error(dir.path()).ends_with("is not a regular file"));
        assert!(read_error(&dir.path().join("none")).contains("cannot be read"));
    }
}
