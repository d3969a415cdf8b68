//! Fuzzes how the options of an OAuth2 client, which may contain placeholders, expand to token requests.
//!
//! The input is a line with a client as JSON, and a line with a refresh token.
//!
//! - A request is bounded even if its client is invalid, as a stored one may be.
//! - A valid client never meets the limit on its placeholders.

use forebay_api::OAuth2Spec;
use forebay_platform::env::Env;
use forebay_tenants::fuzzing::{build_token_request, is_valid_client};
use serde_json::json;

use crate::{Subject, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

const REQUEST_BYTES_MAX: usize = 1 << 20;

fn check(input: &[u8]) -> bool {
    let Some(([client, token], _)) = split_lines(input) else { return false };
    let Ok(client) = serde_json::from_str::<OAuth2Spec>(client) else { return false };
    let is_valid = is_valid_client(&client);
    for refresh_token in [None, Some(token)] {
        match build_token_request(&client, refresh_token, &Env::system()) {
            Ok(request) => {
                let header_bytes: usize = request.headers().values().map(|value| value.len()).sum();
                assert!(header_bytes + request.body().len() <= REQUEST_BYTES_MAX);
            }
            Err(error) => assert!(!is_valid || !error.contains("fewer placeholders"), "{error}"),
        }
    }
    is_valid
}

fn seeds() -> Vec<Vec<u8>> {
    let clients = [
        json!({"scopes": ["read", "write"], "scope_separator": ", ", "token_params": {"a": "{scope} {client_id}"}}),
        json!({"refresh_params": {"t": "{refresh_token}"}, "token_headers": {"x-a": "{b}"}, "secret_params": {"b": "p"}}),
        json!({"request_format": "query", "client_auth": "body", "refresh_url": "https://a.example/r?a=1&b=2"}),
        json!({"scopes": vec![""; 500], "scope_separator": "-".repeat(2_000), "token_params": {"a": "{scope}".repeat(50)}}),
    ];
    let seed = |mut client: serde_json::Value| {
        client["token_url"] = "https://a.example/token".into();
        client["client_id"] = "id".into();
        client["client_secret"] = "secret".into();
        format!("{client}\nrefresh-token").into_bytes()
    };
    clients.map(seed).into()
}
