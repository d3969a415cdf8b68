//! Checks the README's statements that can be compared with the source.

use std::fs;

use super::source::root;

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect("failed to read file")
}

/// Returns Markdown as one line, without emphasis and the targets of links.
fn plain_text(markdown: &str) -> String {
    let mut parts = markdown.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    text.extend(parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest)));
    Vec::from_iter(text.replace(['[', '*'], "").split_whitespace()).join(" ")
}

#[test]
fn readme_agrees_with_the_source() {
    let text = plain_text(&read("README.md"));
    let presets = fs::read_dir(root().join("host/wasm/presets")).expect("failed to list the presets").count();
    let manifest = read("Cargo.toml");
    let rust = manifest.lines().find_map(|line| line.strip_prefix("rust-version = ")).expect("no version of Rust");
    for claim in [format!("presets for {presets} providers"), format!("Rust {} or newer", rust.trim_matches('"'))] {
        assert!(text.contains(&claim), "the README should say: {claim}");
    }
}
