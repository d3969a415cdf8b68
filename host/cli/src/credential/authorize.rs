//! `forebay credential authorize`: relays the provider's redirect to the host, which keeps the verifier and tokens.

use std::io;

use axum::Router;
use clap::Args;
use forebay_api::{Authorization, BeginAuthorization, FinishAuthorization};
use forebay_platform::env;
use http::Uri;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::{Target, format_credential};
use crate::client::{Client, is_local};
use crate::exit::CliError;
use crate::output::sanitize;

pub(super) const HELP: &str = "\
Prints a URL to open in a browser, and waits for the provider's redirect. Register the redirect URI with the provider \
first. If the browser runs on another machine, or the redirect URI is not local, paste the address that the browser \
ends up at.

Examples:
  forebay credential authorize crm --tenant acme
  forebay credential authorize crm --tenant acme --redirect-uri https://app.example/done";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    target: Target,
    /// Redirect URI registered with the provider
    #[arg(long, value_name = "URL", default_value = "http://localhost:8765/callback")]
    redirect_uri: String,
}

pub(super) async fn run(Arguments { target, redirect_uri }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&target.host)?;
    let mut redirects = listen(&redirect_uri).await.map_err(|error| {
        CliError::Failed(format!("cannot listen at {redirect_uri}: {error}; pass another --redirect-uri"))
    })?;
    let Authorization { url } =
        client.post_json(&target.path("/authorize"), &BeginAuthorization { redirect_uri }).await?.json()?;
    eprintln!("Open this URL in a browser and grant access:\n\n  {}\n", sanitize(&url));
    eprintln!("Waiting for the redirect. If the final page does not load, paste its address here.");
    let (state, mut pasted) = (parameter(&url, "state").unwrap_or_default(), crate::dev::stdin_lines()?);
    let redirect = loop {
        let address = tokio::select! {
            Some(address) = redirects.recv() => address,
            Some(address) = pasted.recv() => address,
            else => return Err(CliError::Usage("standard input ended before an address was pasted".to_owned())),
        };
        if parameter(&address, "state").as_ref() == Some(&state) {
            break address;
        }
        eprintln!("Ignoring an address that does not belong to this authorization.");
    };
    let code = parameter(&redirect, "code").ok_or_else(|| {
        let reason = parameter(&redirect, "error_description").or_else(|| parameter(&redirect, "error"));
        CliError::Failed(format!("the provider refused: {}", sanitize(reason.as_deref().unwrap_or("no reason given"))))
    })?;
    let response = client.post_json(&target.path("/callback"), &FinishAuthorization { code, state }).await?;
    response.print(&target.host, format_credential)
}

/// Returns the addresses of requests to `redirect_uri`. The channel is closed unless that is a local HTTP URL.
async fn listen(redirect_uri: &str) -> io::Result<mpsc::Receiver<String>> {
    let (sender, receiver) = mpsc::channel(1);
    let uri: Uri = redirect_uri.parse().map_err(io::Error::other)?;
    if let Some(host) = uri.host().filter(|host| is_local(host) && uri.scheme_str() == Some("http")) {
        let listener = TcpListener::bind(format!("{host}:{}", uri.port_u16().unwrap_or(80))).await?;
        let handler = move |uri: Uri| async move {
            if uri.query().is_some() {
                // The receiver is gone only when the command is exiting.
                let _ = sender.send(uri.to_string()).await;
            }
            "You can close this page and return to the terminal."
        };
        env::spawn("oauth redirect", axum::serve(listener, Router::new().fallback(handler)).into_future());
    }
    Ok(receiver)
}

fn parameter(address: &str, name: &str) -> Option<String> {
    let (_, query) = address.trim().split('#').next()?.split_once('?')?;
    form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}
