//! The database that an author names for `forebay dev` and `forebay pack test`.

use forebay_sql::destination::Family;
use percent_encoding::percent_decode_str;

/// The URL of a database, with its login taken out. A host keeps the two apart.
pub struct DatabaseLogin {
    /// The URL without a user or a password.
    pub url: String,
    /// The user, which may be empty.
    pub user: String,
    /// The password, which may be empty.
    pub password: String,
}

impl DatabaseLogin {
    /// Splits a `postgres` or `mysql` URL. Returns `None` for any other.
    pub fn parse(url: &str) -> Option<Self> {
        Family::of_url(url)?;
        let (scheme, rest) = url.split_once("://")?;
        let (login, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Some(Self { url: format!("{scheme}://{location}"), user: decode(user), password: decode(password) })
    }
}
