//! `forebay credential authorize`: prints a link at which a user gives consent, and waits for the result.
//!
//! With that consent, the provider issues the OAuth2 tokens, which are called a *grant*. `forebay connection link` uses
//! the same code, and its link may instead lead to a form for a key, which has no redirect URI.

use std::time::Duration;

use clap::Args;
use forebay_api::{Credential, Link, LinkRequest};
use forebay_platform::env::{self, Env};
use tokio::time::Instant;

use super::{POLL_INTERVAL, Target, format_credential};
use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::sanitize;

pub(super) const HELP: &str = "\
Gives a grant to an OAuth2 credential that has an `authorize_url`. The link works once, in any browser that reaches \
the host's public URL. Register the redirect URI with the provider first.

Examples:
  forebay credential authorize crm --tenant acme
  forebay credential authorize crm --tenant acme --no-wait --json

Exit code 7: nobody gave consent in time. If the attempt failed, the browser shows why.";

/// Time to wait after the link expires, because a user who has opened it may still be giving consent.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    link: LinkArguments,
}

#[derive(Debug, Args)]
pub(crate) struct LinkArguments {
    /// Values for the variables in the provider's URLs
    #[arg(value_name = "VARIABLE=VALUE", value_parser = crate::usage::parse_pair)]
    variables: Vec<(String, String)>,
    /// Print the link and exit
    #[arg(long)]
    no_wait: bool,
}

impl LinkArguments {
    /// Creates a link at `path`, and prints it. Returns the time until which to wait for it, unless there is no need to.
    pub(crate) async fn create(
        self,
        client: &Client,
        host: &HostArguments,
        path: Query,
        same_account: Option<bool>,
    ) -> Result<Option<Instant>, CliError> {
        // The operator opens the link or hands it to the customer, so it is opened from no page.
        let origin = Some("*".to_owned());
        let request = LinkRequest {
            origin,
            variables: self.variables.into_iter().collect(),
            same_account,
            ..LinkRequest::default()
        };
        let response = client.post_json(path.as_str(), &request).await?;
        if self.no_wait {
            response.print(host, |link: Link| format!("{}\n", sanitize(&link.url)))?;
            return Ok(None);
        }
        let Link { url, expires_at, redirect_uri } = response.json()?;
        eprintln!("Open this link in a browser and grant access:\n\n  {}\n", sanitize(&url));
        match redirect_uri {
            Some(uri) => eprintln!("Waiting. The provider must know the redirect URI {}", sanitize(&uri)),
            None => eprintln!("Waiting for the form."),
        }
        Ok(Some(env::deadline(expires_at.since(Env::system().now()) + CONSENT_TIMEOUT)))
    }
}

/// Returns the error for a link that nobody has used.
pub(crate) fn expired() -> CliError {
    CliError::TimedOut("the link has expired without consent: run the command again".to_owned())
}

pub(super) async fn run(Arguments { target, link }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&target.host)?;
    // The credential may have a grant already, so only a change of this time shows that the link was used.
    let authorized_at = target.find(&client).await?.and_then(|credential| credential.authorized_at);
    let Some(deadline) = link.create(&client, &target.host, target.query("/links"), None).await? else { return Ok(()) };
    while !env::has_passed(deadline) {
        env::sleep(POLL_INTERVAL).await;
        let response = client.get(target.query("").as_str()).await?;
        let credential: Credential = response.json()?;
        if credential.authorized_at == authorized_at {
            continue;
        }
        return match credential.error {
            Some(error) => Err(CliError::Failed(sanitize(&error))),
            None => response.print(&target.host, format_credential),
        };
    }
    Err(expired())
}
