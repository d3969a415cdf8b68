//! `forebay credential set`, and the reading of keys that `app set` and `connection set` share with it.
//!
//! Secrets are never taken as arguments, where the shell's history would keep them. Most types have one *main secret*,
//! such as a token, which is read from standard input. Any secret can also be given as `KEY=@FILE`.
//!
//! The API stores apps and connections as credentials, and an app as one that is shared by all tenants.

use std::fs::File;
use std::io;

use clap::Args;
use forebay_api::Credential;
use forebay_tenants::ApiPreset;
use serde_json::{Map, Value};

use super::keys::{Keys, Types};
use super::{Target, format_credential, read_secret, read_trimmed, refuse_app};
use crate::client::{ApiResponse, Client, Query};
use crate::exit::CliError;

const HELP: &str = "\
With a TYPE or preset=NAME, creates or replaces the credential. Without either, changes only the given keys, and an \
empty value (KEY=) restores the default. With no keys at all, rotates the secret.

Standard input holds the main secret. Any secret can also be given as KEY=@FILE, or as KEY=@- for standard input.

Standard input by type:
  bearer      the token
  basic       USER:PASSWORD, or the password if username is given
  api_key     the key
  oauth2      the client secret, a private key in PEM or a service account's JSON key file
  aws_sigv4   the secret access key, or the JSON that `aws configure export-credentials` prints

Examples:
  forebay credential set crm --tenant acme bearer < token
  forebay credential set app-db --shared basic username=forebay < password
  forebay credential set crm --tenant acme oauth2 client_id=ID token_url=https://id.example/token
  forebay credential set bot --tenant acme template 'path=/bot{token}' secrets.token=@- < token
  forebay credential set crm --tenant acme < new-secret";

const TYPES: [&str; 6] = ["api_key", "aws_sigv4", "basic", "bearer", "oauth2", "template"];
/// The keys of `oauth2` that the help describes.
const OAUTH2_KEYS: [&str; 6] = ["authorize_url", "client_id", "client_secret", "private_key", "scopes", "token_url"];
/// Keys that say whose the main secret is. A patch that changes one of them also asks for a new secret.
const IDENTIFIERS: [&str; 3] = ["access_key_id", "client_id", "username"];

type Document = Map<String, Value>;

pub(super) fn help() -> String {
    format!("{HELP}{}", Types::load().only(&TYPES).help(&OAUTH2_KEYS))
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    keys: KeyArguments,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArguments {
    /// One of the types below; omit it to use a preset, or to change only some keys
    #[arg(value_name = "TYPE")]
    pub(crate) kind: Option<String>,
    /// Keys to set, as listed below; separate a list's items with commas
    #[arg(value_name = "KEY=VALUE")]
    keys: Vec<String>,
    /// Fail if the name is in use
    #[arg(long)]
    create_only: bool,
}

/// What the arguments ask for.
pub(crate) enum Edit {
    /// Create or replace it with these keys, and the defaults of the preset.
    Replace(Document, Option<&'static ApiPreset>),
    /// Change only these keys.
    Patch(Document),
}

pub(super) async fn run(Arguments { target, keys }: Arguments) -> Result<(), CliError> {
    let name = &target.name;
    let use_app = || usage(format!("this defines an app, to which customers connect: use `forebay app set {name}`"));
    match keys.kind.as_deref() {
        Some("form") => return Err(use_app()),
        Some("connection") => return Err(usage(format!("for a connection, use `forebay connection set {name}`"))),
        _ => {}
    }
    let client = Client::new(&target.host)?;
    // A mistake in the arguments of a replacement is reported without asking the host.
    let current = if keys.is_patch() { target.find(&client).await? } else { None };
    if let Some(current) = &current {
        refuse_app(current, "set")?;
    }
    let edit = keys.read(&Types::load().only(&TYPES), current.as_ref())?;
    // A shared OAuth2 client at which users give consent is an app.
    if target.shared && edit.sets("authorize_url") {
        return Err(use_app());
    }
    if target.shared
        && !keys.is_patch()
        && let Some(replaced) = target.find(&client).await?
    {
        refuse_app(&replaced, "delete")?;
    }
    keys.send(&edit, &client, target.query("")).await?.print(&target.host, format_credential)
}

impl KeyArguments {
    /// Returns `true` if the arguments change some keys of what exists.
    pub(crate) fn is_patch(&self) -> bool {
        let has_type = self.kind.as_ref().is_some_and(|word| !word.contains('='));
        !has_type && !self.kind.iter().chain(&self.keys).any(|word| word.starts_with("preset="))
    }

    /// Reads the keys and their secrets. A patch needs the `current` status.
    pub(crate) fn read(&self, types: &Types, current: Option<&Credential>) -> Result<Edit, CliError> {
        // If the type is omitted, clap puts the first `KEY=VALUE` argument in its place.
        let kind = self.kind.as_deref().filter(|word| !word.contains('='));
        let first = self.kind.iter().filter(|word| word.contains('='));
        let mut pairs = split_pairs(first.chain(&self.keys))?;
        let preset = pairs.extract_if(.., |(key, _)| *key == "preset").last().map(|(_, name)| name);
        let preset = preset.map(ApiPreset::find).transpose().map_err(|reason| usage(format!("`preset` {reason}")))?;
        let defaults = preset.map(|preset| &preset.credential);
        match kind.or_else(|| defaults?.get("type")?.as_str()) {
            Some(kind) => {
                let keys = types.keys(kind)?;
                let defaults = defaults.filter(|defaults| defaults.get("type").is_some_and(|own| own == keys.kind));
                let mut document = read_document(&keys, &pairs, Change::Replace(defaults), read_secret)?;
                // Null only serves to remove a default of the preset.
                document.retain(|key, value| !value.is_null() || defaults.is_some_and(|all| all.contains_key(key)));
                document.insert("type".to_owned(), keys.kind.into());
                document.extend(preset.map(|preset| ("preset".to_owned(), preset.name.into())));
                Ok(Edit::Replace(document, preset))
            }
            None if preset.is_some() => Err(usage("the preset has no credential: give a TYPE in its place")),
            None if self.create_only => Err(usage("--create-only needs a TYPE or preset=NAME")),
            None => {
                let keys = types.keys(current_type(current)?)?;
                Ok(Edit::Patch(read_document(&keys, &pairs, Change::Patch, read_secret)?))
            }
        }
    }

    /// Sends the `edit` that [`Self::read`] has returned.
    pub(crate) async fn send(&self, edit: &Edit, client: &Client, path: Query) -> Result<ApiResponse, CliError> {
        let path = path.param("create_only", self.create_only.then_some(true));
        match edit {
            Edit::Replace(document, _) => client.put(path.as_str(), document).await,
            Edit::Patch(document) => client.patch(path.as_str(), document).await,
        }
    }
}

impl Edit {
    /// Returns `true` if it gives `key` a value, itself or through its preset.
    pub(crate) fn sets(&self, key: &str) -> bool {
        let (document, preset) = match self {
            Self::Replace(document, preset) => (document, *preset),
            Self::Patch(document) => (document, None),
        };
        let preset = preset.filter(|preset| preset.credential.get("type") == document.get("type"));
        document.get(key).or_else(|| preset?.credential.get(key)).is_some_and(|value| !value.is_null())
    }
}

/// Reads the keys of a connection and their secrets.
pub(crate) fn read_grant(words: &[String]) -> Result<Document, CliError> {
    let types = Types::load();
    let keys = types.keys("connection")?;
    let mut document = read_document(&keys, &split_pairs(words.iter())?, Change::Replace(None), read_secret)?;
    document.retain(|_, value| !value.is_null());
    Ok(document)
}

fn split_pairs<'a>(words: impl Iterator<Item = &'a String>) -> Result<Vec<(&'a str, &'a str)>, CliError> {
    let pairs: Option<Vec<_>> = words.map(|word| word.split_once('=')).collect();
    pairs.ok_or_else(|| usage("expected KEY=VALUE; secrets go on standard input"))
}

fn current_type(current: Option<&Credential>) -> Result<&str, CliError> {
    let missing = || CliError::NotFound("there is nothing to change: to create it, give a TYPE or preset=NAME".into());
    let unreadable = || CliError::Conflict("the host cannot decrypt it: restore its key, or give a TYPE".to_owned());
    current.ok_or_else(missing)?.kind.as_deref().ok_or_else(unreadable)
}

/// Whether the arguments replace the whole credential, or only change some keys.
#[derive(Clone, Copy)]
enum Change<'a> {
    /// Carries the default keys of the preset, if there is one.
    Replace(Option<&'a Document>),
    Patch,
}

/// Returns the keys that the arguments set, and the main secret if the change needs one.
fn read_document(
    keys: &Keys<'_>,
    pairs: &[(&str, &str)],
    change: Change<'_>,
    mut read_input: impl FnMut(&str) -> io::Result<String>,
) -> Result<Document, CliError> {
    let mut is_input_used = false;
    let mut document = keys.parse(pairs, |key, file| {
        is_input_used |= file == "-";
        let text = if file == "-" { read_input("secret") } else { File::open(file).and_then(read_trimmed) };
        // What follows the `@` is not quoted, because it may be the secret itself.
        let text = text.map_err(|error| usage(format!("failed to read the file after `{key}=@`: {error}")))?;
        // An empty value would remove the secret.
        if text.is_empty() {
            return Err(usage(format!("the secret for `{key}` is empty")));
        }
        Ok(text)
    })?;
    let (defaults, needs_secret) = match change {
        Change::Replace(defaults) => (defaults, true),
        Change::Patch => (None, pairs.is_empty() || IDENTIFIERS.iter().any(|key| document.contains_key(*key))),
    };
    let has = |key: &str| document.contains_key(key) || defaults.is_some_and(|defaults| defaults.contains_key(key));
    // Decide which secret standard input is expected to contain.
    let main = match keys.kind {
        "bearer" => Some("token"),
        "api_key" => Some("key"),
        "aws_sigv4" => Some("secret_access_key"),
        "basic" if has("username") => Some("password"),
        "basic" if has("password") => Some("username"),
        "basic" => Some("USER:PASSWORD"),
        // A service account has no client secret, so the command must not wait for one.
        "oauth2" if !has("private_key") || has("authorize_url") => Some("client_secret"),
        "connection" if matches!(change, Change::Replace(_)) && !has("access_token") && !has("fields") => {
            Some("refresh_token")
        }
        "template" if pairs.is_empty() => return Err(usage("name the secret: secrets.NAME=@- or certificate=@FILE")),
        _ => None,
    };
    if let Some(main) = main
        && needs_secret
        && !is_input_used
        && !has(main)
    {
        let secret = read_input(main)?;
        // An OAuth2 client may have no secret, and a password may be empty. The host decides whether a connection can
        // do without a refresh token. A patch that changes `client_id` may leave out the secret.
        let is_optional = match change {
            Change::Replace(_) => matches!(main, "client_secret" | "password" | "refresh_token"),
            Change::Patch => main == "client_secret" && !pairs.is_empty(),
        };
        if secret.is_empty() && !is_optional {
            return Err(usage(format!("expected the {main} on standard input")));
        }
        for (key, value) in interpret(main, secret)? {
            if document.insert(key.to_owned(), value).is_some() {
                return Err(usage(format!("`{key}` is given both as an argument and on standard input")));
            }
        }
    }
    // A session token is valid only with the key that it was issued for.
    if document.contains_key("secret_access_key") {
        document.entry("session_token").or_insert(Value::Null);
    }
    Ok(document)
}

/// Returns the keys that standard input sets, if it was expected to hold `main`.
fn interpret(main: &'static str, secret: String) -> Result<Vec<(&'static str, Value)>, CliError> {
    let object = serde_json::from_str::<Document>(&secret).ok();
    Ok(match (main, object) {
        ("client_secret" | "refresh_token", _) if secret.is_empty() => Vec::new(),
        // Some tools write a description of the key before its PEM.
        ("client_secret", object) if object.is_some() || secret.contains("-----BEGIN ") => {
            vec![("private_key", secret.into())]
        }
        ("secret_access_key", Some(object)) => {
            // STS nests the key, and IAM does so under another name.
            let nested = ["Credentials", "AccessKey"].iter().find_map(|name| object.get(*name)?.as_object());
            let get = |name: &str| nested.unwrap_or(&object).get(name).cloned();
            let key = get("AccessKeyId").zip(get("SecretAccessKey"));
            let (id, secret) = key.ok_or_else(|| usage("expected `AccessKeyId` and `SecretAccessKey` in the JSON"))?;
            vec![("access_key_id", id), (main, secret), ("session_token", get("SessionToken").into())]
        }
        ("USER:PASSWORD", _) => {
            let pair = secret.split_once(':').ok_or_else(|| usage("expected USER:PASSWORD on standard input"))?;
            vec![("username", pair.0.into()), ("password", pair.1.into())]
        }
        _ => vec![(main, secret.into())],
    })
}

fn usage(message: impl Into<String>) -> CliError {
    CliError::Usage(message.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(kind: &str, line: &str, change: Change<'_>, input: &str) -> Result<Value, String> {
        let pairs = Vec::from_iter(line.split_whitespace().map(|word| word.split_once('=').unwrap()));
        let types = Types::load();
        let document = types.keys(kind).and_then(|keys| read_document(&keys, &pairs, change, |_| Ok(input.to_owned())));
        document.map(Value::Object).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn standard_input_is_the_main_secret() {
        let key_file = r#"{"type": "service_account"}"#;
        let role = r#"{"Credentials": {"AccessKeyId": "i", "SecretAccessKey": "s", "SessionToken": "t"}}"#;
        for (kind, line, input, expected) in [
            ("api-key", "header=x prefix=", "s", json!({"header": "x", "prefix": "", "key": "s"})),
            ("basic", "", "u:p:q", json!({"username": "u", "password": "p:q"})),
            ("basic", "username=u", "p:q", json!({"username": "u", "password": "p:q"})),
            ("oauth2", "client_id=1", "{s", json!({"client_id": "1", "client_secret": "{s"})),
            ("oauth2", "client_id=1", "", json!({"client_id": "1"})),
            ("oauth2", "", key_file, json!({"private_key": key_file})),
            ("oauth2", "", "-----BEGIN A", json!({"private_key": "-----BEGIN A"})),
            ("aws_sigv4", "", role, json!({"access_key_id": "i", "secret_access_key": "s", "session_token": "t"})),
        ] {
            assert_eq!(read(kind, line, Change::Replace(None), input), Ok(expected), "{kind} {line}");
        }
    }

    #[test]
    fn patch_has_only_the_given_keys_in_their_types() {
        let new_key = json!({"access_key_id": "i", "secret_access_key": "s\nt", "session_token": null});
        for (kind, line, expected) in [
            ("oauth2", "", json!({"client_secret": "s\nt"})),
            ("oauth2", "scopes=a,b pkce=false", json!({"scopes": ["a", "b"], "pkce": false})),
            ("oauth2", "jwt_lifetime_s=60 issuer=", json!({"jwt_lifetime_s": 60, "issuer": null})),
            ("oauth2", "token_params.a.b=@1 token_params.c=", json!({"token_params": {"a.b": "@1", "c": ""}})),
            ("oauth2", r#"jwt_claims={"a":[1],"b":null}"#, json!({"jwt_claims": {"a": [1], "b": null}})),
            ("oauth2", "webhook_secrets=@-", json!({"webhook_secrets": ["s", "t"]})),
            ("aws_sigv4", "access_key_id=i", new_key),
        ] {
            assert_eq!(read(kind, line, Change::Patch, "s\nt"), Ok(expected), "{kind} {line}");
        }
    }

    #[test]
    fn mistakes_are_explained_without_quoting_secrets() {
        for (kind, line, expected) in [
            ("hunter2", "", "one of the types"),
            ("bearer", "", "expected the token"),
            ("oauth2", "", "expected the client_secret"),
            ("bearer", "hunter2==", "secrets go on standard input"),
            ("bearer", "hunter2=", "secrets go on standard input"),
            ("oauth2", "scope=", "did you mean `scopes`?"),
            ("oauth2", "scope=a", "did you mean `scopes`?"),
            ("oauth2", "scopes=a scopes=b", "given twice"),
            ("oauth2", "client_auth=post", "one of basic, "),
            ("oauth2", "client_secret=hunter2", "client_secret=@FILE"),
            ("oauth2", "secret_params.password=hunter2", "must not be an argument"),
            ("oauth2", "webhook_secrets=@-", "is empty"),
            ("oauth2", "private_key=@hunter2", "failed to read the file after `private_key=@`"),
            ("bearer", "token.hunter2hunter2hunter2=", "has no entries"),
            ("bearer", "token.hunter2hunter2hunter2==", "must not be an argument"),
        ] {
            let error = read(kind, line, Change::Patch, "").unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{kind} {line}: {error}");
        }
    }
}
