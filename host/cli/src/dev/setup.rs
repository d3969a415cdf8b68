//! Generates the configuration and secrets for a dev host.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use data_encoding::BASE64;
use forebay_core::model::pack::Manifest;
use forebay_core::model::verification::Verification;
use forebay_platform::env::Env;
use forebay_platform::secrets::pack_secrets_dir;

use super::keypair;

/// The tenant in the generated configuration.
pub(super) const TENANT: &str = "default";

/// A `(pack, reader)` name pair.
pub(super) type ReaderName = (String, String);

/// Returns the readers that a manifest declares.
pub(super) fn readers(manifest: &Manifest) -> impl Iterator<Item = ReaderName> {
    manifest.readers.iter().map(|reader| (manifest.name.to_string(), reader.name.to_string()))
}

/// Renders a configuration that points all destinations at `receiver` and all readers at `provider`.
pub(super) fn render_config(
    destinations: &BTreeSet<String>,
    receiver: SocketAddr,
    readers: &BTreeSet<ReaderName>,
    provider: SocketAddr,
) -> String {
    let mut text = format!(
        "tenants = [\"{TENANT}\"]\n[intake]\npublic_url = \"https://dev.localhost\"\n\
         [publish]\nallow_networks = [\"127.0.0.0/8\"]\n"
    );
    for name in destinations {
        text.push_str(&format!("[destinations.{name}]\nurl = \"http://{receiver}/{name}\"\n"));
    }
    for (index, (pack, reader)) in readers.iter().enumerate() {
        let origin = format!("http://{provider}/{pack}/{reader}");
        text.push_str(&format!(
            "[readers.reader-{index}]\npack = \"{pack}\"\nreader = \"{reader}\"\norigin = \"{origin}\"\n"
        ));
    }
    text
}

/// Generates any missing secrets for the pack's routes and readers. Returns the names of the new files.
pub(super) fn generate_secrets(manifest: &Manifest, dir: &Path, env: &Env) -> io::Result<Vec<String>> {
    let pack_dir = pack_secrets_dir(&manifest.name);
    let route_secrets = manifest.routes.iter().flat_map(|route| {
        let signing_secret = route.verification.secret().map(|name| (name.to_string(), Some(&route.verification)));
        let token =
            route.handshake.as_ref().and_then(|handshake| handshake.secret()).map(|name| (name.to_string(), None));
        signing_secret.into_iter().chain(token)
    });
    let reader_secrets = manifest.readers.iter().flat_map(|reader| &reader.secret_headers);
    let reader_secrets: Vec<_> = reader_secrets.map(|header| (format!("{pack_dir}/{}", header.secret), None)).collect();
    if !reader_secrets.is_empty() {
        DirBuilder::new().recursive(true).mode(0o700).create(dir.join(&pack_dir))?;
    }
    let mut created = Vec::new();
    for (name, verification) in route_secrets.chain(reader_secrets) {
        if dir.join(TENANT).join(&name).exists() {
            continue;
        }
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(dir.join(&name));
        match file {
            Ok(mut file) => {
                writeln!(file, "{}", new_secret(verification, dir, &name, env)?)?;
                created.push(name);
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    Ok(created)
}

/// Generates a public key for asymmetric schemes, or `user:password` for basic auth. All other schemes accept a secret
/// in Standard Webhooks format.
fn new_secret(verification: Option<&Verification>, dir: &Path, name: &str, env: &Env) -> io::Result<String> {
    if let Some(algorithm) = verification.and_then(keypair::asymmetric_algorithm) {
        return keypair::generate(algorithm, dir, name);
    }
    let mut key = [0; 24];
    env.entropy.fill(&mut key);
    let prefix = if matches!(verification, Some(Verification::Basic { .. })) { "dev:" } else { "whsec_" };
    Ok(format!("{prefix}{}", BASE64.encode(&key)))
}

#[cfg(test)]
mod tests {
    use forebay_server::{Config, Sources};
    use forebay_wasm::parse_manifest;

    use super::*;

    #[test]
    fn generated_config_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("forebay.toml");
        let destinations = ["ledger", "ware-house"].map(str::to_owned).into();
        let readers = ["contacts", "deal_s"].map(|reader| ("hub-spot".to_owned(), reader.to_owned())).into();
        let [receiver, provider] = ["127.0.0.1:9", "127.0.0.1:10"].map(|address| address.parse().unwrap());
        std::fs::write(&file, render_config(&destinations, receiver, &readers, provider)).unwrap();
        let config = Config::load(&Sources { file: Some(&file), ..Sources::default() }).unwrap();
        assert_eq!(config.tenants[0].as_str(), TENANT);
        let origins: Vec<String> = config.readers.iter().map(|reader| reader.origin.to_string()).collect();
        assert_eq!(origins, ["http://127.0.0.1:10/hub-spot/contacts", "http://127.0.0.1:10/hub-spot/deal_s"]);
    }

    #[test]
    fn existing_secrets_are_not_overwritten() {
        let text = "name = \"p\"\nversion = \"1\"\n[[routes]]\npath = \"a\"\nverify = \"github\"\nsecret = \"one\"\n\
                    [[routes]]\npath = \"b\"\nverify = \"stripe\"\nsecret = \"one\"\n\
                    [[readers]]\nname = \"r\"\nhosts = [\"a.example\"]\nmax_keys = 1\n\
                    secret_headers = [{ header = \"authorization\", secret = \"token\" }]\n";
        let manifest = parse_manifest(text).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let env = Env::system();
        assert_eq!(generate_secrets(&manifest, dir.path(), &env).unwrap(), ["one", "p.pack/token"]);
        let secret = std::fs::read(dir.path().join("one")).unwrap();
        assert!(generate_secrets(&manifest, dir.path(), &env).unwrap().is_empty());
        assert_eq!(std::fs::read(dir.path().join("one")).unwrap(), secret);
    }
}
