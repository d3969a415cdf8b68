//! Builds the packs of the tests, so that no test has to wait for one. `.ci/test` runs this.
//!
//! The arguments are a tier of `.ci/test`, and then the languages, `rust` and `typescript`, which are built side by side.
//! With `--path NAME`, it builds one pack and prints its file.

use anyhow::{Context, bail};
use forebay_builder::testing::{Language, common_packs, pack, pack_path};

/// The packs that `make test` uses. One that is missing here only makes its first test slower.
const FIRST_TIER: &[&str] =
    &["chains", "github", "hello", "hostile", "hubspot", "ledger", "lookup", "scripted", "steps", "ts-scripted"];

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let first = arguments.next().context("expected a tier or `--path`")?;
    if first == "--path" {
        println!("{}", pack(&arguments.next().context("expected the name of a pack")?).display());
        return Ok(());
    }
    let is_first_tier = first == "quick";
    std::thread::scope(|scope| {
        for argument in arguments {
            let mut names = match argument.as_str() {
                "rust" => common_packs(Language::Rust),
                "typescript" => common_packs(Language::TypeScript),
                _ => bail!("there is no language `{argument}`: choose `rust` or `typescript`"),
            };
            if is_first_tier {
                names.retain(|name| FIRST_TIER.contains(&name.as_str()));
            }
            scope.spawn(move || build(&names));
        }
        Ok(())
    })
}

fn build(names: &[String]) {
    for name in names {
        if !pack_path(name).exists() {
            println!("building the pack {name}");
        }
        pack(name);
    }
}
