//! Builds the packs of the tests, so that no test has to wait for one. `.ci/test` runs this.
//!
//! The arguments are the languages, `rust` and `typescript`, which are built side by side.

use anyhow::bail;
use forebay_builder::testing::{Language, build_all};

fn main() -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        for argument in std::env::args().skip(1) {
            let language = match argument.as_str() {
                "rust" => Language::Rust,
                "typescript" => Language::TypeScript,
                _ => bail!("there is no language `{argument}`: choose `rust` or `typescript`"),
            };
            scope.spawn(move || build_all(language, |name| println!("building the pack {name}")));
        }
        Ok(())
    })
}
