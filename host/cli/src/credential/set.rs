//! `forebay credential set`: creates, replaces or changes a credential. Secrets are never taken as arguments.

use std::fs::File;
use std::io;

use clap::Args;
use forebay_api::{App, Credential, WebhookSecretSource};
use forebay_tenants::ApiPreset;
use serde_json::{Map, Value};

use super::keys::{Keys, Types};
use super::{Target, format_credential, read_secret, read_trimmed};
use crate::client::Client;
use crate::exit::CliError;

const HELP: &str = "\
With a TYPE or preset=NAME, creates or replaces the credential. Without either, changes only the given keys, and an \
empty value (KEY=) restores the default. With no keys at all, rotates the secret. Replacing an app keeps its \
webhook_secrets, unless you give new ones or change its client_id.

Standard input holds the main secret. Any secret can also be given as KEY=@FILE, or as KEY=@- for standard input. \
With `private_key=@FILE` and no `authorize_url`, standard input is otherwise not read.

Standard input by type:
  bearer      the token
  basic       USER:PASSWORD, or the password if username is given
  api_key     the key
  oauth2      the client secret, a private key in PEM or a service account's JSON key file
  aws_sigv4   the secret access key, or the JSON that `aws configure export-credentials` prints
  connection  the refresh token of a grant to import, unless `fields` are given

Examples:
  forebay credential set crm --tenant acme bearer < token
  forebay credential set crm --tenant acme api_key header=x-api-key < key
  forebay credential set crm --tenant acme oauth2 client_id=ID token_url=https://id.example/token
  forebay credential set bot --tenant acme template 'path=/bot{token}' secrets.token=@- < token
  forebay credential set bank --shared template certificate=@client.pem
  forebay credential set crm --shared form fields=@fields.json credential=@credential.json
  forebay credential set crm --tenant acme connection fields.token=@- < token
  forebay credential set aws --tenant acme aws_sigv4 access_key_id=ID < secret
  forebay credential set hubspot --shared preset=hubspot client_id=ID scopes=oauth < secret
  forebay credential set hubspot --shared return_urls=https://app.example/connected
  forebay credential set hubspot --shared < new-secret";

/// Keys that name the owner of the main secret, which therefore changes with them.
const IDENTIFIERS: [&str; 3] = ["access_key_id", "client_id", "username"];

type Document = Map<String, Value>;

pub(super) fn help() -> String {
    format!("{HELP}{}", Types::load().help())
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// Type of a new credential; omit it to use a preset or to change an existing credential
    #[arg(value_name = "TYPE")]
    kind: Option<String>,
    /// Keys to set, as listed below; separate a list's items with commas
    #[arg(value_name = "KEY=VALUE")]
    keys: Vec<String>,
    /// Apply even if an app's connections stop working
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(Arguments { target, kind, keys, force }: Arguments) -> Result<(), CliError> {
    // Clap takes the first pair for the type.
    let (first, kind) = if kind.as_ref().is_some_and(|word| word.contains('=')) { (kind, None) } else { (None, kind) };
    let pairs: Option<Vec<_>> = first.iter().chain(&keys).map(|word| word.split_once('=')).collect();
    let mut pairs = pairs.ok_or_else(|| usage("expected KEY=VALUE after the type; secrets go on standard input"))?;
    let preset = pairs.extract_if(.., |(key, _)| *key == "preset").last().map(|(_, name)| name);
    let preset = preset.map(ApiPreset::find).transpose().map_err(|reason| usage(format!("`preset` {reason}")))?;
    let defaults = preset.map(|preset| &preset.credential);
    let client = Client::new(&target.host)?;
    let types = Types::load();
    let path = target.query("").param("force", force.then_some(true));

    let response = match kind.as_deref().or_else(|| defaults?.get("type")?.as_str()) {
        Some(kind) => {
            let keys = types.keys(kind)?;
            let defaults = defaults.filter(|defaults| defaults.get("type").is_some_and(|own| own == keys.kind));
            let mut document = read_document(&keys, &pairs, Change::Replace(defaults), read_secret)?;
            // Null only serves to remove a default of the preset.
            document.retain(|key, value| !value.is_null() || defaults.is_some_and(|all| all.contains_key(key)));
            document.insert("type".to_owned(), keys.kind.into());
            document.extend(preset.map(|preset| ("preset".to_owned(), preset.name.into())));
            client.put(path.as_str(), &document).await?
        }
        None if preset.is_some() => return Err(usage("the preset has no credential: give a TYPE in its place")),
        None => {
            let kind = current_type(&client, &target).await?;
            client
                .patch(path.as_str(), &read_document(&types.keys(&kind)?, &pairs, Change::Patch, read_secret)?)
                .await?
        }
    };
    if let Some((preset, app)) = preset.zip(response.json::<Credential>()?.app)
        && lacks_webhook_secrets(preset, &app)
    {
        eprintln!(
            "warning: this provider does not sign webhooks with the client secret, so they will be refused until you \
             run: forebay credential set {} --shared webhook_secrets=@FILE",
            target.name
        );
    }
    response.print(&target.host, format_credential)
}

fn lacks_webhook_secrets(preset: &ApiPreset, app: &App) -> bool {
    preset.needs_webhook_secrets() && app.webhooks_verified_with != Some(WebhookSecretSource::WebhookSecrets)
}

async fn current_type(client: &Client, target: &Target) -> Result<String, CliError> {
    let missing = || format!("credential `{}` not found: to create it, give a TYPE or preset=NAME", target.name);
    let credential: Credential = target.find(client).await?.ok_or_else(|| CliError::NotFound(missing()))?.json()?;
    credential.kind.ok_or_else(|| {
        CliError::Conflict("the host cannot decrypt the credential: restore its key, or give a TYPE".to_owned())
    })
}

#[derive(Clone, Copy)]
enum Change<'a> {
    /// Has the preset's keys, if there is one.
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
        Some(text).filter(|text| !text.is_empty()).ok_or_else(|| usage(format!("the secret for `{key}` is empty")))
    })?;
    let (defaults, needs_secret) = match change {
        Change::Replace(defaults) => (defaults, true),
        Change::Patch => (None, pairs.is_empty() || IDENTIFIERS.iter().any(|key| document.contains_key(*key))),
    };
    let has = |key: &str| document.contains_key(key) || defaults.is_some_and(|defaults| defaults.contains_key(key));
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
    if let Some(main) = main.filter(|main| needs_secret && !is_input_used && !has(main)) {
        let secret = read_input(main)?;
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
    fn missing_webhook_secrets_are_noticed_if_the_preset_needs_them() {
        for (preset, source, expected) in [
            ("slack", Some("client_secret"), true),
            ("github-app", None, true),
            ("slack", Some("webhook_secrets"), false),
            ("hubspot", Some("client_secret"), false),
        ] {
            let app = json!({"redirect_uri": null, "variables": [], "fields": [], "webhooks_verified_with": source});
            let app = serde_json::from_value(app).unwrap();
            assert_eq!(lacks_webhook_secrets(ApiPreset::find(preset).unwrap(), &app), expected, "{preset}");
        }
    }

    #[test]
    fn mistakes_are_explained_without_quoting_secrets() {
        for (kind, line, expected) in [
            ("hunter2", "", "one of the types"),
            ("bearer", "", "expected the token"),
            ("oauth2", "", "expected the client_secret"),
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
