//! The secrets with which webhooks are verified and messages are signed. The operator puts them in one directory, which
//! is read through a `cap_std` handle that cannot reach outside it.
//!
//! `DIR/{tenant}/{name}` holds a tenant's own secret, and `DIR/{name}` is the shared fallback. A file contains
//! one secret per line, newest first. During a rotation all of them are accepted, and messages are signed with each.
//! A file that is text loses its byte order mark. Any other holds binary secrets, which are taken as they are.
//!
//! Whoever knows a route's secret can forge its webhooks, so the routes of a tenant that was created at runtime fall
//! back to a shared file only if the operator has put a file `{name}.shared` beside it ([`Secrets::get_for_route`]).
//! The same holds for the secret that signs messages to a tenant's own server ([`Secrets::get_own`]).
//!
//! A tenant's secrets can also be stored in the database ([`Secrets::with_stored`]). One that an operator has stored
//! there takes precedence over a file, whereas one that the tenant has stored is used only if there is no file. A
//! tenant can thus never replace a secret that an operator has chosen.
//!
//! Invariants:
//! - Neither names nor symlinks can escape the directory.
//! - Secret values never appear in errors, logs or `Debug` output. Files are reported by relative path.
//! - Secrets are never empty, since anyone could sign with an empty key.
//! - Deleting a file revokes its secrets within [`RECHECK_AFTER`]. There is no fallback to cached values.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cap_std::fs::{Dir, MetadataExt, OpenOptions, OpenOptionsExt};
use forebay_core::encoding::{self, StrayCharacter};
use forebay_core::model::names::{SecretName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use parking_lot::Mutex;

use crate::env::Env;

/// Time for which a secret file is cached.
pub const RECHECK_AFTER: Duration = Duration::from_secs(2);

/// Time after which an unused entry is evicted, if the cache would otherwise have to grow.
const EVICT_AFTER: Duration = Duration::from_secs(600);

/// Maximum size of a secret file, in bytes.
pub const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Maximum number of secrets per file. Each adds one HMAC over the body to a failed verification.
pub const SECRETS_PER_FILE_MAX: usize = 8;

/// File with the keys that encrypt stored credentials. The name of a secret cannot contain a dot, so no route or
/// destination can refer to this file.
pub const ENCRYPTION_KEY_FILE: &str = "credentials.key";

/// The world-readable permission bit.
const READABLE_BY_OTHERS: u32 = 0o004;

/// A secret value. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Arc<[u8]>);

impl Secret {
    /// Creates a secret from raw bytes.
    pub fn new(bytes: impl Into<Arc<[u8]>>) -> Self {
        Self(bytes.into())
    }

    /// Returns the raw bytes.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Failure to load a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// Neither a tenant file nor a shared file exists.
    #[error(
        "missing secret `{name}` for tenant `{tenant}`: run `forebay secret set {name} --tenant {tenant}`, or write it \
         to {tenant}/{name} or {name} in the secrets directory"
    )]
    Missing {
        /// Tenant that needs the secret.
        tenant: TenantName,
        /// Name of the secret.
        name: SecretName,
    },
    /// A tenant needs a secret of its own, because the shared file is not for it.
    #[error(
        "missing secret `{name}` for tenant `{tenant}`: run `forebay secret set {name} --tenant {tenant}`. To let all \
         tenants use the file {name} in the secrets directory, create an empty file {name}.shared beside it"
    )]
    NotShared {
        /// Tenant that needs the secret.
        tenant: TenantName,
        /// Name of the secret.
        name: SecretName,
    },
    /// The shared file does not exist.
    #[error("missing secret `{name}`: write it to {name} in the secrets directory")]
    MissingShared {
        /// Name of the secret.
        name: SecretName,
    },
    /// The secret must be in the database, but is not.
    #[error("missing secret `{name}`: run `forebay secret set {name} --tenant {tenant}`")]
    NotStored {
        /// Tenant that needs the secret.
        tenant: TenantName,
        /// Name of the secret.
        name: SecretName,
    },
    /// The file or directory is unreadable or invalid.
    #[error("secret {location}: {reason}")]
    Invalid {
        /// Description of the file or directory.
        location: String,
        /// Description of the problem.
        reason: String,
    },
}

/// Cached access to the secrets directory. Clones share the cache.
#[derive(Clone)]
pub struct Secrets {
    shared: Arc<Shared>,
    stored: Option<StoredSecrets>,
    /// Tells which tenants were created at runtime.
    tenants: TenantDirectory,
}

/// Looks up a secret in the database's in-memory copy. Returns `None` if it is not stored there.
pub type StoredSecrets =
    Arc<dyn Fn(&TenantName, &SecretName) -> Option<Result<StoredSecret, SecretError>> + Send + Sync>;

/// A secret in the database.
#[derive(Clone)]
pub struct StoredSecret {
    /// Its values, newest first.
    pub values: Arc<[Secret]>,
    /// Whether the tenant has stored it, so that an operator's file takes precedence.
    pub is_tenant_defined: bool,
}

struct Shared {
    directory: Dir,
    env: Env,
    /// Keys come from tenants, routes and destinations, never from request data.
    files: Mutex<HashMap<CacheKey, CachedFile>>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct CacheKey {
    tenant: Option<TenantName>,
    name: SecretName,
    fallback: Fallback,
}

/// Whether the shared file applies to a tenant that has no file of its own.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Fallback {
    Always,
    /// Only if `{name}.shared` exists. No secret can have that name, because it contains a dot.
    IfMarked,
}

/// Result of reading a secret. Errors are cached too, so that requests to a route with a missing secret cause no disk
/// I/O.
struct CachedFile {
    result: Result<SecretFile, SecretError>,
    read_at: Duration,
}

#[derive(Clone)]
struct SecretFile {
    secrets: Arc<[Secret]>,
    readable_by_others: bool,
    /// Describes the first [`StrayCharacter`]. It is kept, because it may belong to the secret.
    stray_character: Option<String>,
}

impl Secrets {
    /// Opens the secrets directory.
    ///
    /// # Errors
    ///
    /// [`SecretError::Invalid`] if the directory is missing or cannot be opened.
    pub fn open(directory: &Path, env: Env) -> Result<Self, SecretError> {
        let dir = Dir::open_ambient_dir(directory, cap_std::ambient_authority()).map_err(|error| {
            let location = format!("directory `{}`", directory.display());
            SecretError::Invalid { location, reason: format!("cannot be opened: {error}") }
        })?;
        let shared = Arc::new(Shared { directory: dir, env, files: Mutex::new(HashMap::new()) });
        Ok(Self { shared, stored: None, tenants: TenantDirectory::default() })
    }

    /// Creates an instance without any secrets, for use when the directory does not exist yet.
    ///
    /// # Errors
    ///
    /// [`SecretError::Invalid`] if no temporary directory can be created or opened.
    pub fn empty(env: Env) -> Result<Self, SecretError> {
        let invalid = |error: io::Error| SecretError::Invalid {
            location: "directory".to_owned(),
            reason: format!("failed to create an empty placeholder: {error}"),
        };
        let empty = tempfile::tempdir().map_err(invalid)?;
        // The directory is deleted on return. The open handle stays valid, and finds no files.
        Self::open(empty.path(), env)
    }

    /// Adds the secrets that are stored in the database. Until then, every tenant counts as configured.
    pub fn with_stored(self, stored: StoredSecrets, tenants: TenantDirectory) -> Self {
        Self { stored: Some(stored), tenants, ..self }
    }

    /// Like [`Secrets::get`], but never reads a file. This is for names that a tenant has chosen, which could otherwise
    /// select an operator's shared secret.
    ///
    /// # Errors
    ///
    /// [`SecretError::NotStored`] if the database has no such secret, or the error of a stored one that is unusable.
    pub fn get_stored(&self, tenant: &TenantName, name: &SecretName) -> Result<Arc<[Secret]>, SecretError> {
        let stored = self.stored.as_ref().and_then(|stored| stored(tenant, name));
        let stored = stored.ok_or_else(|| SecretError::NotStored { tenant: tenant.clone(), name: name.clone() })??;
        Ok(stored.values)
    }

    /// Returns `true` if a file provides the secret for `tenant`. Nothing is cached, so a tenant may choose the name
    /// without being able to fill the cache.
    pub fn has_file(&self, tenant: &TenantName, name: &SecretName) -> bool {
        self.shared.directory.is_file(format!("{tenant}/{name}")) || self.shared.directory.is_file(name.as_str())
    }

    /// Returns `true` if the directory has anything for `tenant` alone.
    pub fn has_own_files(&self, tenant: &TenantName) -> bool {
        self.shared.directory.read_dir(tenant.as_str()).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Returns the values of a secret, newest first. The list is never empty.
    ///
    /// Reads a small local file at most once per [`RECHECK_AFTER`] and otherwise uses the cache, so it may be called
    /// from async code.
    ///
    /// # Errors
    ///
    /// [`SecretError::Missing`] if the secret is neither stored nor in a file, and [`SecretError::Invalid`] if it is
    /// unreadable or invalid.
    pub fn get(&self, tenant: &TenantName, name: &SecretName) -> Result<Arc<[Secret]>, SecretError> {
        self.get_with(tenant, name, Fallback::Always)
    }

    /// Like [`Secrets::get`], for a secret that verifies the requests to one of the tenant's routes.
    ///
    /// # Errors
    ///
    /// Also [`SecretError::NotShared`] if the tenant was created at runtime, and would fall back to a shared file that
    /// is not marked for that.
    pub fn get_for_route(&self, tenant: &TenantName, name: &SecretName) -> Result<Arc<[Secret]>, SecretError> {
        self.get_with(
            tenant,
            name,
            if self.tenants.is_configured(tenant) { Fallback::Always } else { Fallback::IfMarked },
        )
    }

    /// Like [`Secrets::get`], for a secret that the server of this one tenant has to know.
    ///
    /// # Errors
    ///
    /// Also [`SecretError::NotShared`] if the tenant would fall back to a shared file that is not marked for that.
    pub fn get_own(&self, tenant: &TenantName, name: &SecretName) -> Result<Arc<[Secret]>, SecretError> {
        self.get_with(tenant, name, Fallback::IfMarked)
    }

    fn get_with(
        &self,
        tenant: &TenantName,
        name: &SecretName,
        fallback: Fallback,
    ) -> Result<Arc<[Secret]>, SecretError> {
        let stored = self.stored.as_ref().and_then(|stored| stored(tenant, name));
        let read_file = || self.lookup(CacheKey { tenant: Some(tenant.clone()), name: name.clone(), fallback });
        match stored.transpose()? {
            None => read_file(),
            Some(stored) if stored.is_tenant_defined => match read_file() {
                Err(SecretError::Missing { .. }) => Ok(stored.values),
                file => file,
            },
            Some(stored) => Ok(stored.values),
        }
    }

    /// Like [`Secrets::get`], for a secret that no tenant can override.
    ///
    /// # Errors
    ///
    /// [`SecretError::MissingShared`] if there is no file, and [`SecretError::Invalid`] if it is unreadable or invalid.
    pub fn get_shared(&self, name: &SecretName) -> Result<Arc<[Secret]>, SecretError> {
        self.lookup(CacheKey { tenant: None, name: name.clone(), fallback: Fallback::Always })
    }

    /// Reads [`ENCRYPTION_KEY_FILE`], without caching. Returns `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// [`SecretError::Invalid`] if the file exists but is unreadable or invalid.
    pub fn encryption_keys(&self) -> Result<Option<Arc<[Secret]>>, SecretError> {
        // Keys derive from the bytes of their lines. Without its byte order mark, a key in use would decrypt nothing.
        Ok(self.shared.read_file(ENCRYPTION_KEY_FILE, parse_bytes)?.map(|file| file.secrets))
    }

    /// Describes the files, among those that have been looked up, that have a [`StrayCharacter`].
    pub fn stray_characters(&self) -> BTreeSet<String> {
        let files = self.shared.files.lock();
        files.values().filter_map(|file| stray_character(&file.result)).map(str::to_owned).collect()
    }

    /// Durably creates [`ENCRYPTION_KEY_FILE`]. Never overwrites it.
    ///
    /// # Errors
    ///
    /// Fails if the file exists or cannot be written. It is never left incomplete.
    pub fn create_encryption_key(&self, key: &str) -> io::Result<()> {
        let directory = &self.shared.directory;
        // An empty key file, as after a crash or on a full disk, would be neither usable nor generated again.
        let partial = format!(".{ENCRYPTION_KEY_FILE}.{}.partial", std::process::id());
        // A file left by an earlier crash may be a hard link to the real key, so it is removed instead of overwritten.
        _ = directory.remove_file(&partial);
        let mut file = directory.open_with(&partial, OpenOptions::new().write(true).create_new(true).mode(0o600))?;
        let written = file.write_all(format!("{key}\n").as_bytes()).and_then(|()| file.sync_all());
        // Unlike a rename, a link does not replace a key that has appeared meanwhile.
        let linked = written.and_then(|()| directory.hard_link(&partial, directory, ENCRYPTION_KEY_FILE));
        directory.remove_file(&partial)?;
        linked?;
        directory.open(".")?.sync_all()
    }

    fn lookup(&self, key: CacheKey) -> Result<Arc<[Secret]>, SecretError> {
        let now = self.shared.env.clock.monotonic();
        let mut files = self.shared.files.lock();
        let cached = files.get(&key);
        if let Some(file) = cached
            && now.saturating_sub(file.read_at) < RECHECK_AFTER
        {
            return file.result.clone().map(|file| file.secrets);
        }
        let is_exposed = |result: &Result<SecretFile, _>| result.as_ref().is_ok_and(|file| file.readable_by_others);
        let warned = cached.is_some_and(|file| is_exposed(&file.result));
        let result = self.shared.read(&key);
        if is_exposed(&result) && !warned {
            let CacheKey { tenant, name, .. } = &key;
            let tenant = tenant.as_ref().map(TenantName::as_str);
            tracing::warn!(tenant, %name, "secret file is world-readable; set its mode to 0600");
        }
        if let Some(problem) = stray_character(&result)
            && cached.and_then(|file| stray_character(&file.result)) != Some(problem)
        {
            tracing::warn!(problem, "secret file has a stray character; remove it, unless it belongs to the secret");
        }
        if files.len() == files.capacity() {
            files.retain(|_, file| now.saturating_sub(file.read_at) < EVICT_AFTER);
        }
        files.insert(key, CachedFile { result: result.clone(), read_at: now });
        result.map(|file| file.secrets)
    }
}

impl Shared {
    /// Reads the tenant's own file, or else the shared one.
    fn read(&self, CacheKey { tenant, name, fallback }: &CacheKey) -> Result<SecretFile, SecretError> {
        if let Some(tenant) = tenant
            && let Some(own) = self.read_file(&format!("{tenant}/{name}"), parse_text_or_bytes)?
        {
            return Ok(own);
        }
        match (self.read_file(name.as_str(), parse_text_or_bytes)?, tenant) {
            (Some(_), Some(tenant))
                if *fallback == Fallback::IfMarked && !self.directory.is_file(format!("{name}.shared")) =>
            {
                Err(SecretError::NotShared { tenant: tenant.clone(), name: name.clone() })
            }
            (Some(shared), _) => Ok(shared),
            // No secret can be stored for a notifier, so it gets no advice to do that.
            (None, Some(tenant)) if *tenant == tenant.real_tenant() => {
                Err(SecretError::Missing { tenant: tenant.clone(), name: name.clone() })
            }
            (None, _) => Err(SecretError::MissingShared { name: name.clone() }),
        }
    }

    /// Reads a secret file. Returns `None` if it does not exist.
    fn read_file(&self, path: &str, parse: fn(&[u8]) -> Vec<Secret>) -> Result<Option<SecretFile>, SecretError> {
        let invalid = |reason: String| SecretError::Invalid { location: format!("`{path}`"), reason };
        let metadata = match self.directory.metadata(path) {
            Ok(metadata) => metadata,
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) => return Err(invalid(format!("cannot be read: {error}"))),
        };
        // Check before opening, because opening a FIFO blocks until it has a writer.
        if !metadata.is_file() {
            return Err(invalid("is not a regular file".to_owned()));
        }
        let mut bytes = Vec::new();
        let file = self.directory.open(path).map_err(|error| invalid(format!("cannot be opened: {error}")))?;
        file.take(FILE_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| invalid(format!("cannot be read: {error}")))?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(invalid(format!("is larger than {FILE_BYTES_MAX} bytes")));
        }
        let secrets: Arc<[Secret]> = parse(&bytes).into();
        match secrets.len() {
            0 => Err(invalid("is empty; write one secret per line, newest first".to_owned())),
            1..=SECRETS_PER_FILE_MAX => {
                let readable_by_others = metadata.mode() & READABLE_BY_OTHERS != 0;
                let stray_character = secrets.iter().enumerate().find_map(|(index, secret)| {
                    let stray = StrayCharacter::find(std::str::from_utf8(secret.expose()).ok()?)?;
                    Some(format!("secret `{path}`: value {} {stray}", index + 1))
                });
                Ok(Some(SecretFile { secrets, readable_by_others, stray_character }))
            }
            count => Err(invalid(format!("contains {count} secrets; the maximum is {SECRETS_PER_FILE_MAX}"))),
        }
    }
}

/// Returns `true` if the path does not exist. `NotADirectory` occurs when a shared secret has the same name as a
/// tenant.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

fn stray_character(result: &Result<SecretFile, SecretError>) -> Option<&str> {
    result.as_ref().ok()?.stray_character.as_deref()
}

/// Like [`parse_bytes`], but decodes a file that is text.
fn parse_text_or_bytes(bytes: &[u8]) -> Vec<Secret> {
    match encoding::decode(bytes) {
        // Random bytes that begin like a byte order mark are often valid UTF-16, but hardly ever a letter or a digit.
        Ok(Cow::Owned(text)) if !text.is_ascii() && !text.bytes().any(|byte| byte.is_ascii_alphanumeric()) => {
            parse_bytes(bytes)
        }
        Ok(text) => {
            encoding::lines(&text).filter(|line| !line.is_empty()).map(|line| Secret::new(line.as_bytes())).collect()
        }
        Err(_) => parse_bytes(bytes),
    }
}

/// Parses one secret per line, stripping line endings and skipping empty lines.
fn parse_bytes(bytes: &[u8]) -> Vec<Secret> {
    bytes
        .split(|&byte| byte == b'\n')
        .map(|line| line.strip_suffix(b"\r").unwrap_or(line))
        .filter(|line| !line.is_empty())
        .map(Secret::new)
        .collect()
}

#[cfg(test)]
mod tests;
