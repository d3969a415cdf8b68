//! Gives a built pack other SQL statements, without compiling it again.

use std::io::Read;

use data_encoding::HEXLOWER;
use serde_json::Value;
use sha2::{Digest, Sha256};

/// Returns a copy of a pack file whose manifest also has `statements`, given as `{DESTINATION: {NAME: {sql, ..}}}`.
/// A statement that does not mention `:tenant` gets `all_tenants = true`.
///
/// # Errors
///
/// Fails if `pack` is not a pack file.
pub fn with_statements(pack: &[u8], statements: &Value) -> anyhow::Result<Vec<u8>> {
    let unpacked = zstd::decode_all(pack)?;
    let mut archive = tar::Archive::new(&unpacked[..]);
    let mut builder = tar::Builder::new(Vec::new());
    let mut digests = String::new();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.display().to_string();
        let mut content = Vec::new();
        entry.read_to_end(&mut content)?;
        match name.as_str() {
            "pack.toml" => content.extend(tables(statements).into_bytes()),
            // This is the last entry.
            "digests" => content = digests.clone().into_bytes(),
            _ => {}
        }
        digests += &format!("{}  {name}\n", HEXLOWER.encode(&Sha256::digest(&content)));
        let mut header = entry.header().clone();
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, &name, &content[..])?;
    }
    Ok(zstd::bulk::compress(&builder.into_inner()?, 1)?)
}

/// Writes statements as TOML, in which a string, a Boolean or an array looks as it does in JSON.
fn tables(statements: &Value) -> String {
    let mut text = String::new();
    for (destination, statements) in members(statements) {
        for (name, statement) in members(statements) {
            text += &format!("\n[statements.{destination}.{name}]\n");
            let lacks_tenant = statement["sql"].as_str().is_some_and(|sql| !sql.contains(":tenant"));
            if lacks_tenant && statement["all_tenants"].is_null() {
                text += "all_tenants = true\n";
            }
            for (key, value) in members(statement) {
                if !value.is_object() && !value.is_null() {
                    text += &format!("{key} = {value}\n");
                }
                for (inner, value) in members(value) {
                    text += &format!("{key}.{inner} = {value}\n");
                }
            }
        }
    }
    text
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}
