//! The connector that `forebay demo` runs, and stand-ins for the APIs that it calls.

pub mod apis;

/// The built `checkout` example. `make binaries` rebuilds it.
pub const PACK: &[u8] = include_bytes!("demo/checkout.fpk");
/// The source code of [`PACK`].
pub const SOURCE: &str = include_str!("../../../guest-examples/checkout/src/lib.rs");

#[cfg(test)]
mod tests {
    use forebay_wasm::PackFile;

    use super::*;

    // `make check` also compares the bytes, which takes a particular compiler.
    #[test]
    fn embedded_pack_has_the_manifest_of_the_example() {
        let manifest = include_str!("../../../guest-examples/checkout/pack.toml");
        let manifest = format!("{manifest}\n[build]\nkind = \"component\"\n");
        assert_eq!(PackFile::parse(PACK).unwrap().manifest_text, manifest, "run `make binaries`");
    }
}
