//! `forebay forward`: builds a configuration with one `[forward.NAME]` table, and serves it.
//!
//! This is a shortcut to a host that verifies one provider's webhooks and forwards them to URLs, without a pack or a
//! configuration file. Secrets from the environment are saved in the data directory, so a later start needs no
//! variables.

mod targets;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::PossibleValuesParser;
use forebay_core::model::handshake::Handshake;
use forebay_server::{LaunchOptions, Sources};
use forebay_toml_schema::{Report, to_toml};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use self::targets::Target;
use super::exit::CliError;
use super::output::print;
use super::serve::{self, LocationArguments};
use forebay_authoring::dev::setup::create_private_dir;

const SECRET_ENV_VAR: &str = "FOREBAY_FORWARD_SECRET";
const FILE_NAME: &str = "forward.toml";
const FILE_HEADER: &str =
    "# `forebay forward` rewrites this file. Copy it to use it with `forebay serve --config`.\n\n";

const HELP: &str = "\
Secrets are read from these variables, and kept in the data directory for later runs:
  FOREBAY_FORWARD_SECRET          verifies the provider's requests
  FOREBAY_FORWARD_SIGNING_SECRET  signs forwarded requests (optional; whsec_ followed by base64)
The token of Meta's handshake is read from secrets/meta-verify-token in the data directory.

The equivalent configuration for `forebay serve` is written to forward.toml in the data directory.

Examples:
  FOREBAY_FORWARD_SECRET=… forebay forward github --to http://localhost:3000/hooks
  forebay forward stripe --type 'invoice.*' --to https://a.example --to audit=https://b.example";

/// Arguments for `forebay forward`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Provider whose signature to verify; `plain` verifies nothing
    #[arg(value_parser = PossibleValuesParser::new(forebay_wasm::verify_names()))]
    provider: String,
    /// URL to forward to; can be repeated. Pending events follow a changed URL; to change several, name them
    #[arg(long, value_name = "[NAME=]URL", required = true)]
    to: Vec<String>,
    /// Forward only this event type; can be repeated. A trailing `*` matches any suffix
    #[arg(long = "type", value_name = "TYPE", value_delimiter = ',')]
    types: Vec<String>,
    /// What identifies a duplicate webhook: `header=NAME`, `pointer=/id`, `body` or `none`; defaults to the provider's
    /// ID, and is required with `basic` and `plain`
    #[arg(long, value_name = "KEY", required_if_eq_any = [("provider", "basic"), ("provider", "plain")])]
    dedup_key: Option<String>,
    /// Private network that a URL's hostname may resolve to; not needed for localhost or IP addresses
    #[arg(long, value_name = "CIDR")]
    allow_network: Vec<String>,
    /// Public base URL of this host, for providers that sign it; sets `intake.public_url`
    #[arg(long, value_name = "URL")]
    public_url: Option<String>,
    #[command(flatten)]
    host: LocationArguments,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let provider = &args.provider;
    let data = &args.host.data;
    let previous = std::fs::read_to_string(data.join(FILE_NAME)).ok();
    let previous = previous.and_then(|text| Report::default().parse_toml(FILE_NAME, &text)).unwrap_or_default();
    let targets = targets::parse(&args.to, &targets::of_document(&previous, provider));
    let targets = targets.map_err(|reason| CliError::Usage(format!("--to {reason}")))?;
    // Fail before any secret is written if a host is using this directory. It would pick up the new secrets, and reject
    // its webhooks.
    forebay_store::check_unlocked(data)?;
    let mut secrets = ImportedSecrets { directory: data.join("secrets"), replaced: Vec::new() };
    let signing = "forward-signing";
    let signing = secrets.import(signing, "FOREBAY_FORWARD_SIGNING_SECRET")?.then_some(signing);
    let document = args.to_document(&targets, signing);
    let text = format!("{FILE_HEADER}{}", to_toml(&document));
    let config = serve::load_config(Sources { document: Some(document), ..args.host.sources() })?;
    // Loading has turned the `[forward]` table into a built-in pack, whose route says which secrets the provider needs.
    for route in config.forwards.iter().flat_map(|pack| &pack.manifest.routes) {
        if let Some(name) = route.verification.secret() {
            if route.handshake.as_ref().is_some_and(Handshake::offers_secret) {
                // The host has to start without the secret in order to receive it.
                secrets.import(name.as_str(), SECRET_ENV_VAR)?;
            } else {
                secrets.require(name.as_str(), SECRET_ENV_VAR)?;
            }
        } else if std::env::var_os(SECRET_ENV_VAR).is_some() {
            eprintln!("warning: `plain` accepts requests from anyone, and ignores {SECRET_ENV_VAR}");
        }
        // Some providers verify the URL with a *handshake* before they send webhooks, which can need a token of its
        // own.
        let token = route.handshake.as_ref().and_then(Handshake::secret);
        if let Some(file) = token.map(|name| secrets.directory.join(name.as_str())).filter(|file| !file.exists()) {
            return Err(CliError::Usage(format!("missing secret: write the handshake's token to {}", file.display())));
        }
    }
    write_private(data, FILE_NAME, text.as_bytes())?;
    let public_url = config.intake.public_url.clone();
    let tenants = config.tenants.clone();
    let scheme = if config.intake.tls_cert_file.is_some() { "https" } else { "http" };
    let launch = LaunchOptions { data: data.clone(), secrets: None, packs: Vec::new() };
    serve::serve(config, launch, None, |running| {
        secrets.keep();
        let base = public_url.unwrap_or_else(|| format!("{scheme}://{}", running.intake_addr()));
        let urls = tenants.iter().map(|tenant| format!("Webhook URL: {base}/in/{tenant}/{provider}\n"));
        // A closed stdout must not stop the host.
        let _ = print(&format!("{}Console:     {}\n", urls.collect::<String>(), serve::console_link(running)));
    })
    .await
}

impl Arguments {
    /// Returns the configuration that the arguments stand for.
    fn to_document(&self, targets: &[Target], signing_secret: Option<&str>) -> Value {
        let names: Vec<&str> = targets.iter().map(|target| target.name.as_str()).collect();
        let networks: BTreeSet<_> =
            targets.iter().flat_map(Target::networks).chain(self.allow_network.clone()).collect();
        let mut document = json!({
            "forward": { &self.provider: { "verify": self.provider, "types": self.types, "to": names } },
            "publish": { "allow_networks": networks },
        });
        for Target { name, url } in targets {
            let destination = &mut document["destinations"][name.as_str()];
            destination["url"] = json!(url.to_string());
            if let Some(secret) = signing_secret {
                destination["secret"] = json!(secret);
            }
        }
        if let Some(key) = &self.dedup_key {
            document["forward"][self.provider.as_str()]["dedup_key"] = match key.split_once('=') {
                Some((location, name)) => json!({ location: name }),
                None => json!(key),
            };
        }
        if let Some(url) = &self.public_url {
            document["intake"]["public_url"] = json!(url);
        }
        document
    }
}

/// Secrets from the environment. Unless they are kept, dropping this restores the files that they replaced, so that a
/// command which fails to start has no effect on the next one.
struct ImportedSecrets {
    directory: PathBuf,
    /// The name of each imported secret, and its earlier content.
    replaced: Vec<(String, Option<Vec<u8>>)>,
}

impl ImportedSecrets {
    fn require(&mut self, name: &str, variable: &str) -> Result<(), CliError> {
        if self.import(name, variable)? {
            return Ok(());
        }
        let file = self.directory.join(name);
        Err(CliError::Usage(format!("missing secret: set {variable}, or write it to {}", file.display())))
    }

    /// Stores the value of `variable`, if it is set, as the secret `name`. Returns whether that secret exists.
    fn import(&mut self, name: &str, variable: &str) -> Result<bool, CliError> {
        let file = self.directory.join(name);
        if let Some(value) = std::env::var_os(variable).filter(|value| !value.is_empty()) {
            let earlier = std::fs::read(&file).ok();
            write_private(&self.directory, name, value.as_encoded_bytes())?;
            self.replaced.push((name.to_owned(), earlier));
        }
        Ok(file.exists())
    }

    fn keep(mut self) {
        self.replaced.clear();
    }
}

impl Drop for ImportedSecrets {
    fn drop(&mut self) {
        for (name, earlier) in self.replaced.iter().rev() {
            // The command is already failing, with an error that says more.
            match earlier {
                Some(content) => _ = write_private(&self.directory, name, content),
                None => _ = std::fs::remove_file(self.directory.join(name)),
            }
        }
    }
}

/// Atomically replaces a file that only its owner can read.
fn write_private(directory: &Path, name: &str, content: &[u8]) -> Result<(), CliError> {
    let path = directory.join(name);
    replace_file(directory, &path, content)
        .map_err(|error| CliError::Failed(format!("failed to write {}: {error}", path.display())))
}

fn replace_file(directory: &Path, path: &Path, content: &[u8]) -> std::io::Result<()> {
    create_private_dir(directory)?;
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    Ok(file.into_temp_path().persist(path)?)
}
