//! Reads the service and region of a signature from the name of an AWS endpoint.
//!
//! An AWS Signature Version 4 is valid for one service in one region. Inferring them saves the operator from stating
//! them in the credential.

/// The domain of the endpoints whose name may have no region.
const GLOBAL_DOMAIN: &str = ".amazonaws.com";
/// The region that such endpoints sign for.
const GLOBAL_REGION: &str = "us-east-1";
const DOMAINS: [&str; 6] =
    [GLOBAL_DOMAIN, ".amazonaws.com.cn", ".amazonaws.eu", ".api.aws", ".api.amazonwebservices.com.cn", ".on.aws"];
/// Labels that select a variant of an endpoint.
const VARIANTS: [&str; 3] = ["dualstack", "fips", "vpce"];

/// Returns the service and the region, as far as the lowercase `host` states them.
///
/// Labels are read from the right, because those on the left, such as a bucket's name, can be anything.
pub(super) fn infer(host: &str) -> (Option<&str>, Option<&str>) {
    let host = host.trim_end_matches('.');
    let Some(name) = DOMAINS.iter().find_map(|domain| host.strip_suffix(domain)) else { return (None, None) };
    let mut labels = name.rsplit('.').filter(|label| !VARIANTS.contains(label));
    let last = labels.next().unwrap_or_default();
    let previous = labels.next();
    let prefix = labels.next();
    let global = host.ends_with(GLOBAL_DOMAIN).then_some(GLOBAL_REGION);
    match (previous, last) {
        (_, "s3" | "s3-external-1") => (Some("s3"), global),
        // This endpoint signs for the bucket's region, which its name does not state.
        (_, "s3-accelerate") => (Some("s3"), None),
        // The older form `s3-REGION`.
        _ if last.strip_prefix("s3-").is_some_and(is_region) => (Some("s3"), last.strip_prefix("s3-")),
        // The usual `SERVICE.REGION`, and then `REGION.SERVICE`, as in the domains of OpenSearch.
        (service, region) if is_region(region) => (service.map(|label| signing_name(label, prefix)), Some(region)),
        (Some(region), service) if is_region(region) => (Some(signing_name(service, None)), Some(region)),
        (None, service) => (Some(signing_name(service, None)), global),
        (Some(_), _) => (None, None),
    }
}

/// Returns `true` for a name such as `eu-west-1` or `us-gov-east-1`.
fn is_region(label: &str) -> bool {
    label.rsplit_once('-').is_some_and(|(words, number)| {
        number.parse::<u8>().is_ok()
            && words.contains('-')
            && words.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
    })
}

/// Returns the name that the service at `label` signs with. `prefix` is the label to its left.
fn signing_name<'a>(label: &'a str, prefix: Option<&str>) -> &'a str {
    match label.trim_end_matches("-fips") {
        "appconfigdata" => "appconfig",
        "appsync-api" => "appsync",
        "aps-workspaces" => "aps",
        "bedrock-agent" | "bedrock-agent-runtime" | "bedrock-runtime" => "bedrock",
        "email" => "ses",
        "iot" if prefix.is_some_and(|prefix| prefix.ends_with("-ats")) => "iotdata",
        "lambda-url" => "lambda",
        "marketplace" => "aws-marketplace",
        "personalize-events" | "personalize-runtime" => "personalize",
        "queue" => "sqs",
        "s3-accesspoint" | "s3-control" => "s3",
        name if name.starts_with("s3express-") => "s3express",
        name => name,
    }
}
