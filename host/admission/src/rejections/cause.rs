//! Explains a rejection to the operator, using the route's settings and the request's header names.
//!
//! The texts appear in the log of recent rejections. A request was meant for one of three kinds of URL: a tenant's
//! route, the route of an app, or a callback URL, whose path ends in a secret token.

use forebay_core::model::names::{RouteName, SecretName, TenantName};
use forebay_core::model::signal::CALLBACK_PATH;
use forebay_core::model::verification::{SignatureLocation, Verification};

use crate::response::Rejection;
use crate::routes::RouteEntry;

/// Returns the names in a path of the form `/in/TENANT/ROUTE`.
pub(super) fn names_in(path: &str) -> Option<(TenantName, RouteName)> {
    if path.contains(CALLBACK_PATH) {
        return None;
    }
    let (tenant, route) = path.strip_prefix("/in/")?.split_once('/')?;
    Some((tenant.parse().ok()?, route.parse().ok()?))
}

/// Explains a request that resembles no route. Only valid names are quoted, since other paths may contain a token.
pub(super) fn without_route(rejection: Rejection, path: &str) -> String {
    if path.contains(CALLBACK_PATH) {
        return for_callback(rejection).to_owned();
    }
    match names_in(path) {
        Some((tenant, route)) => format!(
            "Either `{tenant}` is not a tenant, or none of its active packs declares the route `{route}`. Check \
             the provider's URL and `forebay pack show`."
        ),
        None => "The path is not /in/TENANT/ROUTE, or /in/ROUTE of a route with `app`. This is a scanner, or a proxy \
              rewrites the path."
            .to_owned(),
    }
}

/// Explains the rejection of a request that was meant for `entry`.
pub(super) fn for_route(rejection: Rejection, entry: &RouteEntry, header_names: &[String]) -> String {
    let tenant = entry.tenant.as_ref().map_or("", TenantName::as_str);
    let route = &entry.route;
    // The route of an app is verified with that app's secrets, so there this is the name of the app.
    let secret = route.verification.secret().map_or("", SecretName::as_str);
    match rejection {
        Rejection::SignatureMismatch if matches!(route.verification, Verification::Jwt { .. }) => {
            "The token is not signed with a key at the route's `jwks_url`, or names another issuer.".to_owned()
        }
        Rejection::SenderMismatch if route.app.is_some() => {
            format!("The token's sender, such as a service account, is not in the `webhook_secrets` of app `{secret}`.")
        }
        Rejection::SenderMismatch => {
            format!("The token's sender, such as a service account, is not a value of the secret `{secret}`.")
        }
        Rejection::SignatureMismatch => {
            let alternative = match &route.verification {
                signature if signature.signs_uri() => {
                    " If it is correct, `intake.public_url` differs from the URL that the provider calls."
                }
                Verification::Signature { .. } => {
                    " If it is correct, a proxy changes the body, or the route uses another provider's preset."
                }
                _ => "",
            };
            if route.app.is_some() {
                return format!(
                    "The provider signs with another secret than the app `{secret}` has. Unless it signs with the \
                     client secret, set the app's `webhook_secrets`.{alternative}"
                );
            }
            format!(
                "The secret `{secret}` differs from the provider's. Check the file `{tenant}/{secret}` in the \
                 secrets directory, or `{secret}` if there is none. A stored secret overrides both.{alternative}"
            )
        }
        Rejection::SignatureMissing => missing_signature(&route.verification, header_names),
        Rejection::SecretInvalid if route.app.is_some() => format!(
            "The app `{secret}` does not exist, or its webhook secret or the handshake token is missing or malformed. \
             Run `forebay routes`."
        ),
        Rejection::SecretInvalid => {
            format!("The secret `{secret}` or the handshake token is missing or malformed. Run `forebay doctor`.")
        }
        Rejection::QuotaExceeded => format!(
            "The tenant has reached its storage quota. See `forebay tenant show {tenant}`. An operator can raise the \
             quota with `forebay tenant set`."
        ),
        Rejection::TenantDisabled => {
            format!("The tenant is disabled. To enable it, run `forebay tenant set {tenant} --state active`.")
        }
        // The caller has found `entry` by a lenient match of the path, so the path was nearly right.
        Rejection::NoRoute => {
            format!("The path must be exactly {}. Check its prefix, its case and any extra slashes.", entry.path())
        }
        _ => general_advice(rejection).to_owned(),
    }
}

fn for_callback(rejection: Rejection) -> &'static str {
    match rejection {
        Rejection::CallbackUnknown => {
            "The callback URL is forged or was changed, its run has been deleted, or its tenant no longer has the pack."
        }
        Rejection::CallbackMethod => "A callback URL needs a POST or a PUT. A browser or a link preview sends a GET.",
        Rejection::CallbackUsed => "The callback URL was called again. For repeated notifications, use a signal route.",
        Rejection::CallbackGone => "The callback arrived after its run had ended. Check the timeout of the wait.",
        Rejection::CallbackTooLarge => {
            "The callback's body exceeds the pack's `limits.response_kib`, or `intake.body_max_mib`."
        }
        Rejection::TenantDisabled => "The tenant of the callback's run is disabled. See `forebay tenant show`.",
        Rejection::QuotaExceeded => "The tenant of the callback's run is over its quota. See `forebay tenant show`.",
        _ => general_advice(rejection),
    }
}

fn missing_signature(verification: &Verification, header_names: &[String]) -> String {
    let expected = match verification {
        Verification::Signature { scheme, .. } => match &scheme.location {
            SignatureLocation::Header(name) => name.as_str(),
            SignatureLocation::Pointer(pointer) => {
                return format!("The body is not JSON with a signature at `{pointer}`, its token and its time.");
            }
        },
        Verification::QueryToken { parameter, .. } => {
            return format!("The URL at the provider must end in `?{parameter}=`, followed by the secret.");
        }
        Verification::SharedToken { header, .. } => header.as_str(),
        Verification::Basic { .. } | Verification::Jwt { .. } | Verification::Plain => "authorization",
    };
    if header_names.iter().any(|name| name == expected) {
        return format!("`{expected}` is present, but a signed timestamp or id is not. Check the route's `verify`.");
    }
    match header_names.iter().find(|name| ["signature", "hmac", "token"].iter().any(|word| name.contains(word))) {
        Some(found) => format!(
            "The route expects `{expected}`, but the request has `{found}`. Set the route's `verify` to this \
             provider's preset."
        ),
        None => format!("`{expected}` is missing. No secret is set at the provider, or a proxy removes the header."),
    }
}

fn general_advice(rejection: Rejection) -> &'static str {
    match rejection {
        Rejection::SignatureRepeated => "A signature or token was sent twice. Check whether a proxy duplicates it.",
        Rejection::SignatureMalformed => {
            "The signature or its timestamp has an unexpected format. Check that the route's `verify` matches the \
             provider, and that a secret is set there."
        }
        Rejection::SignatureStale => {
            "The signed timestamp is outside the route's window. This host's clock is wrong, or an old request was \
             replayed."
        }
        Rejection::SignatureReused => "The one-time token has already come with another body. The request is forged.",
        Rejection::AudienceMismatch => {
            "The token's audience is not the route's `audience`, or else its URL below `intake.public_url`."
        }
        Rejection::KeysUnavailable => "The keys at the route's `jwks_url` cannot be fetched. Check the host's log.",
        Rejection::HandshakeMalformed => "The challenge is malformed. Check that `handshake` matches the provider.",
        Rejection::HandshakeDenied => "The verify token entered at the provider differs from the handshake's secret.",
        Rejection::HandshakeUnexpected => {
            "No step was registering the route at this URL. Set `registered = true`, and subscribe from a flow, in a \
             request with `registers`."
        }
        Rejection::PublicUrlUnset => "The provider signs the URL. Set `intake.public_url`.",
        Rejection::Method => {
            "The request was not a POST. A redirect changed the method, or the provider checks the URL and the route \
             needs a `handshake`."
        }
        Rejection::TooLarge => "The body exceeds the size limit. Raise `intake.body_max_mib`.",
        Rejection::BatchTooLarge => {
            "The batch has over 50,000 events, or too much JSON around them. Lower the sender's batch size, or remove \
             the route's `event_list`."
        }
        Rejection::QueryTooLong => "The query exceeds 32 KiB once it is masked and escaped. Send the data in the body.",
        Rejection::ContentTypeTooLong => "`Content-Type` exceeds 1,024 bytes. Check the sender and any proxy.",
        Rejection::ContentEncoding => "The body is compressed. Turn off compression at the sender or proxy.",
        Rejection::Truncated => "The sender or a proxy closed the connection mid-body. Check their timeouts.",
        Rejection::BodyTimeout => "The body arrived too slowly. If the sender is genuine, raise `intake.deadline_ms`.",
        Rejection::ConnectionsFull => {
            "Newer connections displaced this slow one. If the sender is genuine, raise `intake.requests_max`."
        }
        Rejection::UploadsFull => {
            "Newer uploads displaced this slow one. If the sender is genuine, raise `memory.buffers_mib`."
        }
        Rejection::RequestsFull | Rejection::BytesFull | Rejection::TenantFull | Rejection::StoreBusy => {
            "Webhooks arrive faster than the database commits them. To absorb bursts, raise `intake.requests_max` \
             and `memory.buffers_mib`."
        }
        // An event on the route of an app is parked (stored without a run) while no tenant can take it.
        Rejection::ParkingFull => {
            "The app has too many parked events. The other events of the request were stored. See \
             `forebay event parked`."
        }
        Rejection::ParkingBusy => {
            "Events that their tenants cannot take yet arrive faster than the database parks them. See \
             `forebay event parked`."
        }
        Rejection::Stopping => "The host was shutting down.",
        _ => "The webhook could not be stored, or its commit is unconfirmed. Check the host's log and the database.",
    }
}
