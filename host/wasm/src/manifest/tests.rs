//! Tests of parsing and validating a pack's manifest, `pack.toml`.

mod destinations;
mod errors;
mod flows;
mod keys;
mod queueing;
mod responses;
mod signatures;

use expect_test::{Expect, expect_file};
use forebay_core::model::pack::*;
use forebay_core::model::step::StepResponse;

use super::*;

const MINIMAL: &str = r#"
name = "acme"
version = "1.0.0"
[[routes]]
path = "acme"
verify = "plain"
"#;

const PREAMBLE: &str = "name = \"acme\"\nversion = \"1\"\n";

fn assert_rejected(text: &str, expected: Expect) {
    expected.assert_eq(&parse_manifest(text).unwrap_err().to_string());
}

fn assert_route_rejected(route: &str, expected: Expect) {
    assert_rejected(&format!("{PREAMBLE}[[routes]]\npath = \"a\"\n{route}\n"), expected);
}

fn valid_route(route: &str) -> Route {
    let manifest = parse_manifest(&format!("{PREAMBLE}[[routes]]\npath = \"a\"\n{route}\n")).unwrap();
    manifest.routes.into_iter().next().unwrap()
}

fn empty(status: u16) -> StepResponse {
    StepResponse { status, ..StepResponse::ok("") }
}

#[test]
fn schema_is_up_to_date() {
    expect_file!["../../../../docs/reference/pack.schema.json"].assert_eq(&format!("{:#}\n", *MANIFEST_SCHEMA));
}
