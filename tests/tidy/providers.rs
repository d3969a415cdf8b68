//! Checks that the host's code names providers, such as GitHub, only in presets (their built-in settings) and
//! handshakes (their protocols for verifying a webhook URL). This is invariant A12 of `ARCHITECTURE.md`.

use std::fs;

use super::source::{assert_no_findings, production_files, root};

/// Files that may name providers.
const ALLOWED_FILES: [&str; 7] = [
    // The lists of presets.
    "host/tenants/src/presets.rs",
    "host/wasm/src/manifest/presets.rs",
    // Handshakes are protocols of their own: their model, their implementation and their manifest keys.
    "host/core/src/model/handshake.rs",
    "host/admission/src/handshake.rs",
    "host/wasm/src/manifest/verification.rs",
    // HubSpot signs a partly decoded URL. Its preset selects that form, which is named after it.
    "host/core/src/model/verification.rs",
    "host/admission/src/verify/url.rs",
];

/// Provider names that are also ordinary words, and are therefore allowed in identifiers.
const ORDINARY_WORDS: [&str; 6] = ["linear", "meta", "slack", "square", "stripe", "x"];

#[test]
fn host_code_does_not_name_providers() {
    let presets = fs::read_dir(root().join("host/wasm/presets")).expect("failed to list the presets");
    let names = presets.map(|entry| entry.unwrap().path().file_stem().unwrap().to_string_lossy().into_owned());
    let names: Vec<String> = names.collect();
    let mut findings = Vec::new();
    for file in production_files("host/").iter().filter(|file| !ALLOWED_FILES.contains(&file.path.as_str())) {
        let (code, literals) = split_literals(file.production());
        for name in &names {
            // Help texts may mention a provider, but code that compares with a name needs it as a whole literal.
            if literals.contains(name) || (!ORDINARY_WORDS.contains(&name.as_str()) && code.contains(name)) {
                findings.push(format!("{}: `{name}`", file.path));
            }
        }
    }
    assert_no_findings(findings, "move what these providers need into their presets:");
}

/// Returns the code outside string literals in lower case, and the literals. Omits comments and schema examples.
fn split_literals(source: &str) -> (String, Vec<String>) {
    let lines = source.lines().map(str::trim).filter(|line| !line.starts_with("//") && !line.contains("example = "));
    let text = lines.collect::<Vec<_>>().join("\n").replace(r"\\", "").replace(r#"\""#, "").replace(r#"'"'"#, "");
    let code: String = text.split('"').step_by(2).collect();
    (code.to_lowercase(), text.split('"').skip(1).step_by(2).map(str::to_owned).collect())
}
