//! Creates the data directory and the secrets for a dev host.

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use forebay_core::model::pack::Manifest;
use forebay_core::model::verification::{Algorithm, Verification};
use forebay_platform::env::Env;
use tempfile::NamedTempFile;

use super::keypair;

/// The tenant in the generated configuration.
pub const TENANT: &str = "default";

/// Creates the data directory if it is missing, and keeps a new one out of Git. Returns its canonical path.
///
/// # Errors
///
/// Fails if the directory or its `.gitignore` cannot be created, or the path cannot be resolved.
pub fn create_data_dir(dir: &Path) -> io::Result<PathBuf> {
    if !dir.exists() {
        create_private_dir(dir)?;
        std::fs::write(dir.join(".gitignore"), "*\n")?;
    }
    dir.canonicalize()
}

/// Creates a directory that only the user can access.
///
/// # Errors
///
/// Fails if the directory or a parent cannot be created. One that exists is left as it is.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Generates any missing secrets for the pack's routes.
///
/// # Errors
///
/// Fails if a secret cannot be generated or written. The secrets created until then remain, and none is incomplete.
pub fn generate_secrets(manifest: &Manifest, dir: &Path, env: &Env) -> io::Result<()> {
    for route in &manifest.routes {
        if let Some(name) = route.verification.secret() {
            generate_if_missing(Some(&route.verification), dir, name.as_str(), env)?;
        }
        // In a handshake, a provider checks a webhook URL before it uses it. Some send a token, which is a secret too.
        if let Some(name) = route.handshake.as_ref().and_then(|handshake| handshake.secret()) {
            generate_if_missing(None, dir, name.as_str(), env)?;
        }
    }
    Ok(())
}

/// Creates the secret `name`, unless the tenant has its own file or a shared one exists. The token of a provider's
/// handshake has no `verification`.
fn generate_if_missing(verification: Option<&Verification>, dir: &Path, name: &str, env: &Env) -> io::Result<()> {
    let path = dir.join(name);
    if path.exists() || dir.join(TENANT).join(name).exists() {
        return Ok(());
    }
    // An incomplete secret would be neither usable nor generated again, so the file gets its name last. Only its owner
    // can read a temporary file.
    let mut file = NamedTempFile::new_in(dir)?;
    writeln!(file, "{}", new_secret(verification, dir, name, env)?)?;
    file.as_file().sync_all()?;
    match file.persist_noclobber(path) {
        Err(failure) if failure.error.kind() != io::ErrorKind::AlreadyExists => Err(failure.error),
        _ => Ok(()),
    }
}

/// Generates a public key for asymmetric schemes, or `user:password` for basic auth. All other schemes accept a secret
/// in Standard Webhooks format.
fn new_secret(verification: Option<&Verification>, dir: &Path, name: &str, env: &Env) -> io::Result<String> {
    if let Some(Verification::Signature { scheme, .. }) = verification
        && !matches!(scheme.algorithm, Algorithm::Hmac { .. })
    {
        return keypair::generate(scheme.algorithm, dir, name);
    }
    let mut key = [0; 24];
    env.entropy.fill(&mut key);
    let prefix = if matches!(verification, Some(Verification::Basic { .. })) { "dev:" } else { "whsec_" };
    Ok(format!("{prefix}{}", BASE64.encode(&key)))
}

#[cfg(test)]
mod tests {
    use forebay_wasm::parse_manifest;

    use super::*;

    #[test]
    fn existing_secrets_are_not_overwritten() {
        let text = "name = \"p\"\nversion = \"1\"\n[[routes]]\npath = \"a\"\nverify = \"github\"\nsecret = \"one\"\n\
                    [[routes]]\npath = \"b\"\nverify = \"stripe\"\nsecret = \"one\"\n";
        let manifest = parse_manifest(text).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let env = Env::system();
        generate_secrets(&manifest, dir.path(), &env).unwrap();
        let secret = std::fs::read(dir.path().join("one")).unwrap();
        generate_secrets(&manifest, dir.path(), &env).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(std::fs::read(dir.path().join("one")).unwrap(), secret);
    }

    #[test]
    fn secret_that_could_not_be_generated_is_generated_at_the_next_start() {
        let text = "name = \"p\"\nversion = \"1\"\n[[routes]]\npath = \"a\"\nverify = \"discord\"\nsecret = \"one\"\n";
        let manifest = parse_manifest(text).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let secrets = dir.path().join("secrets");
        create_private_dir(&secrets).unwrap();
        let env = Env::system();
        // A file is in the place of the directory for private keys.
        let obstacle = dir.path().join("signing-keys");
        std::fs::write(&obstacle, "").unwrap();
        generate_secrets(&manifest, &secrets, &env).unwrap_err();
        assert_eq!(std::fs::read_dir(&secrets).unwrap().count(), 0);

        std::fs::remove_file(&obstacle).unwrap();
        generate_secrets(&manifest, &secrets, &env).unwrap();
        assert!(!std::fs::read(secrets.join("one")).unwrap().is_empty());
    }
}
