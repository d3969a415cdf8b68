//! The connection parameters of libpq, PostgreSQL's own client library, with their environment variables and the
//! password file. They are applied when a `postgres://` URL is parsed, so that a URL that works with `psql` means the
//! same here.
//!
//! A parameter that protects the connection is either honoured or refused, wherever it is set. None is ignored.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use forebay_core::encoding;

use self::Support::{Any, OneOf, Refused};
use crate::url_error::DatabaseUrlError;

/// The values of parameters, by name.
pub(crate) type Parameters = BTreeMap<String, String>;

/// The values of a parameter that are accepted.
enum Support {
    Any,
    OneOf(&'static [&'static str]),
    /// No value is accepted. The text says what to do instead.
    Refused(&'static str),
}

/// Each parameter, with the environment variable that sets it if the URL does not, or an empty string. Those that
/// [`Login`](super::Login) does not read describe what Forebay does anyway.
const PARAMETERS: [(&str, &str, Support); 39] = [
    ("host", "", Any),
    ("hostaddr", "PGHOSTADDR", Any),
    ("port", "", Any),
    ("dbname", "PGDATABASE", Any),
    ("user", "PGUSER", Any),
    ("password", "PGPASSWORD", Any),
    ("passfile", "PGPASSFILE", Any),
    ("application_name", "PGAPPNAME", Any),
    ("fallback_application_name", "", Any),
    ("options", "PGOPTIONS", Any),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Any),
    ("client_encoding", "", OneOf(&["UTF8", "UTF-8"])),
    ("target_session_attrs", "", OneOf(&["read-write", "primary", "any"])),
    ("load_balance_hosts", "", OneOf(&["disable", "random"])),
    ("keepalives", "", Any),
    ("keepalives_idle", "", Any),
    ("keepalives_interval", "", Any),
    ("keepalives_count", "", Any),
    ("tcp_user_timeout", "", Any),
    ("service", "PGSERVICE", Refused("put the service's parameters in the URL")),
    ("require_auth", "PGREQUIREAUTH", Any),
    ("channel_binding", "PGCHANNELBINDING", OneOf(&["disable", "prefer", "require"])),
    ("requirepeer", "PGREQUIREPEER", Refused("protect the socket's directory instead")),
    ("gssencmode", "PGGSSENCMODE", OneOf(&["disable", "prefer"])),
    ("sslmode", "PGSSLMODE", Any),
    ("requiressl", "PGREQUIRESSL", Refused("use sslmode instead")),
    ("sslrootcert", "PGSSLROOTCERT", Any),
    ("sslcert", "PGSSLCERT", Any),
    ("sslkey", "PGSSLKEY", Any),
    ("sslcertmode", "PGSSLCERTMODE", OneOf(&["allow"])),
    ("sslpassword", "", Refused("use a key file that is not encrypted")),
    ("sslcrl", "PGSSLCRL", Refused("revocation lists are not checked")),
    ("sslcrldir", "PGSSLCRLDIR", Refused("revocation lists are not checked")),
    ("sslnegotiation", "PGSSLNEGOTIATION", OneOf(&["postgres"])),
    ("sslsni", "PGSSLSNI", OneOf(&["0", "1"])),
    ("sslcompression", "", Any),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", OneOf(&["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"])),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", OneOf(&["TLSv1.3"])),
    // This one is Forebay's own. It lists unsafe server settings, such as `fsync` being off, that the operator accepts.
    ("allow_unsafe", "", Any),
];

/// Adds the parameters that only the environment sets, and checks all of them.
pub(crate) fn complete(parameters: &mut Parameters, environment: Environment) -> Result<(), DatabaseUrlError> {
    if let Some(name) = parameters.keys().find(|name| !PARAMETERS.iter().any(|(known, ..)| known == name)) {
        return Err(DatabaseUrlError::UnknownPostgresParameter(name.clone()));
    }
    for (name, variable, support) in PARAMETERS {
        let (value, origin) = match (parameters.remove(name), environment(variable)) {
            (Some(value), _) => (value, format!("the URL parameter `{name}`")),
            (None, Some(value)) => (value, format!("the environment variable {variable}")),
            (None, None) => continue,
        };
        let value = match support {
            Any => value,
            OneOf(supported) => match supported.iter().find(|known| known.eq_ignore_ascii_case(&value)) {
                Some(known) => (*known).to_owned(),
                None => return Err(DatabaseUrlError::UnsupportedValue { origin, supported }),
            },
            Refused(advice) => return Err(DatabaseUrlError::UnsupportedParameter { origin, advice }),
        };
        parameters.insert(name.to_owned(), value);
    }
    Ok(())
}

/// Looks up one of the variables from which libpq takes its defaults.
pub(crate) type Environment = fn(&str) -> Option<String>;

/// Returns the value of an environment variable, unless it is empty.
pub(crate) fn environment(variable: &str) -> Option<String> {
    std::env::var_os(variable).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

/// Returns the file that the parameter `name` names, or else `default` in the home directory if that exists.
pub(super) fn file(parameters: &Parameters, name: &str, default: &str) -> Option<PathBuf> {
    let named = parameters.get(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    named.or_else(|| Some(std::env::home_dir()?.join(default)).filter(|path| path.exists()))
}

/// Looks up a host, port, database and user in the password file. As in libpq, only its owner may have access to it.
pub(super) fn stored_password(parameters: &Parameters, key: [&str; 4]) -> Option<String> {
    let path = file(parameters, "passfile", ".pgpass")?;
    if path.metadata().ok()?.permissions().mode() & 0o077 != 0 {
        tracing::warn!(path = %path.display(), "ignoring the password file, because its mode is not 0600");
        return None;
    }
    let bytes = std::fs::read(&path).ok()?;
    let text = match encoding::decode(&bytes) {
        Ok(text) => text,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "ignoring the password file, because it is not text");
            return None;
        }
    };
    for line in encoding::lines(&text) {
        let fields = split_fields(line);
        let is_match = key.iter().zip(&fields).all(|(key, field)| field == key || field == "*");
        if is_match && let Some(password) = fields.get(4) {
            return Some(password.clone());
        }
    }
    None
}

/// Splits a line of the password file at its colons. A backslash escapes the next character.
fn split_fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(characters.next().unwrap_or('\\')),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_file_may_have_a_byte_order_mark() {
        let saved = tempfile::NamedTempFile::new().unwrap();
        let parameters = Parameters::from([("passfile".to_owned(), saved.path().display().to_string())]);
        let text = "\u{feff}db:5432:app:ada:first\r\n*:*:*:*:second\r\n";
        for bytes in [text.as_bytes().to_vec(), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            std::fs::write(saved.path(), bytes).unwrap();
            assert_eq!(stored_password(&parameters, ["db", "5432", "app", "ada"]).as_deref(), Some("first"));
        }
    }
}
