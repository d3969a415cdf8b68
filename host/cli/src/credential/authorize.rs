//! `forebay credential authorize`: prints a link at which a user gives consent, and waits for the result.

use std::time::Duration;

use clap::Args;
use forebay_api::{Credential, CredentialState, Link, LinkRequest};
use forebay_platform::env::{self, Env};

use super::{POLL_INTERVAL, Target, format_credential};
use crate::client::Client;
use crate::exit::CliError;
use crate::output::sanitize;

pub(super) const HELP: &str = "\
Connects a tenant to an app, or authorizes any OAuth2 credential that has an `authorize_url`. The link works once, in \
any browser that reaches the host's public URL. Register the redirect URI with the provider first.

Examples:
  forebay credential authorize crm --tenant acme
  forebay credential authorize shopify --tenant acme shop=acme-store
  forebay credential authorize crm --tenant acme --no-wait --json

Exit code 7: nobody gave consent in time. If the attempt failed, the browser shows why.";

/// Time to wait after the link expires, because a user who has opened it may still be giving consent.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// Values for the variables in the app's URLs
    #[arg(value_name = "VARIABLE=VALUE", value_parser = crate::usage::parse_pair)]
    variables: Vec<(String, String)>,
    /// Print the link and exit
    #[arg(long)]
    no_wait: bool,
}

pub(super) async fn run(Arguments { target, variables, no_wait }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&target.host)?;
    let previous = target.find(&client).await?.map(|response| response.json::<Credential>()).transpose()?;
    let request = LinkRequest { variables: variables.into_iter().collect(), ..LinkRequest::default() };
    let response = client.post_json(target.query("/links").as_str(), &request).await?;
    if no_wait {
        return response.print(&target.host, |link: Link| format!("{}\n", sanitize(&link.url)));
    }
    let Link { url, expires_at, redirect_uri } = response.json()?;
    eprintln!("Open this link in a browser and grant access:\n\n  {}\n", sanitize(&url));
    match redirect_uri {
        Some(uri) => eprintln!("Waiting. The provider must know the redirect URI {}", sanitize(&uri)),
        None => eprintln!("Waiting for the form."),
    }
    let authorized_at = previous.and_then(|credential| credential.authorized_at);
    let deadline = env::deadline(expires_at.since(Env::system().now()) + CONSENT_TIMEOUT);
    while !env::has_passed(deadline) {
        env::sleep(POLL_INTERVAL).await;
        let Some(response) = target.find(&client).await? else { continue };
        let credential: Credential = response.json()?;
        if credential.authorized_at == authorized_at || credential.state == CredentialState::Connecting {
            continue;
        }
        return match credential.error {
            Some(error) => Err(CliError::Failed(sanitize(&error))),
            None => response.print(&target.host, format_credential),
        };
    }
    Err(CliError::TimedOut("the link has expired without consent: run the command again".to_owned()))
}
