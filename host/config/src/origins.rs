//! Validation of base URLs: the host's public URL and reader origin overrides.

use forebay_core::model::names::{PackName, ReaderName};
use forebay_core::model::reading::ReaderOrigin;
use forebay_core::model::url;
use forebay_settings::{Report, section};

section! {
    /// Redirects a pack's readers to a proxy, another region or a test server. `NAME` is an arbitrary label.
    #[schemars(extend("required" = ["pack", "origin"]))]
    pub(super) struct RawReader {
        /// Pack that the override applies to.
        #[schemars(length(min = 1), example = &"hubspot")]
        pack: Option<String> = None,
        /// Reader that the override applies to. Defaults to all of the pack's readers.
        #[schemars(length(min = 1))]
        reader: Option<String> = None,
        /// Base URL (scheme, host, port and optional path prefix) that replaces the host chosen by the guest, such as
        /// `https://api.eu.example.com`.
        #[schemars(length(min = 1), example = &"https://proxy.example.com")]
        origin: Option<String> = None,
    }
}

impl RawReader {
    /// Validates the override, recording any problems in `report`.
    pub(super) fn check(self, name: &str, report: &mut Report) -> Option<ReaderOrigin> {
        let mut reject = |key: &str, reason: String| report.reject(&format!("readers.{name}.{key}"), reason);
        let pack = self.pack.as_deref().map(str::parse::<PackName>).transpose();
        let pack = pack.map_err(|error| reject("pack", format!("is invalid: {error}")));
        let reader = self.reader.as_deref().map(str::parse::<ReaderName>).transpose();
        let reader = reader.map_err(|error| reject("reader", format!("is invalid: {error}")));
        // Schema validation has already reported missing keys.
        let origin = parse_origin(&self.origin?).map_err(|reason| reject("origin", reason));
        Some(ReaderOrigin { pack: pack.ok()??, reader: reader.ok()?, origin: origin.ok()? })
    }
}

/// Validates `intake.public_url` and strips trailing slashes, so that a request path can be appended.
pub(super) fn parse_public_url(text: &str) -> Result<String, String> {
    parse_origin(text).map(|_| text.trim_end_matches('/').to_owned())
}

/// Parses an HTTP(S) base URL, which must not have a query.
fn parse_origin(text: &str) -> Result<http::Uri, String> {
    let url = url::parse(text).map_err(|error| error.to_string())?;
    if url.query().is_some() {
        return Err("must not contain a query".to_owned());
    }
    Ok(url)
}
