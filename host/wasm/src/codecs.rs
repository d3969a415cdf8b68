//! The `codecs` import: text encodings and digests, which would be slow or large inside an interpreter.
//!
//! Every function is pure. Its work is charged to the guest's fuel, so a loop of calls is bounded like any other.

use hmac::digest::{Digest, block_api::EagerHash};
use hmac::{Hmac, KeyInit, Mac};
use wasmtime::StoreContextMut;
use wasmtime::component::Linker;

use super::contract::codecs::{Algorithm, DecodedText};
use super::contract::{PACKAGE, VERSION};
use super::imports::CallState;

/// Roughly the number of instructions that the slowest of the functions takes for a byte.
const FUEL_PER_BYTE: u64 = 8;

pub(super) fn add_codecs_to_linker(linker: &mut Linker<CallState>) -> wasmtime::Result<()> {
    let mut interface = linker.instance(&format!("{PACKAGE}/codecs@{VERSION}"))?;
    interface.func_wrap("decode-utf8", |store, (bytes,): (Vec<u8>,)| {
        charge(store, bytes.len())?;
        // Strict validation is several times faster, and does not copy.
        Ok((String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()),))
    })?;
    interface.func_wrap("encode-utf8", |store, (text,): (String,)| {
        charge(store, text.len())?;
        Ok((text.into_bytes(),))
    })?;
    interface.func_wrap("decode-text", |store, (label, bytes): (String, Vec<u8>)| {
        charge(store, bytes.len())?;
        Ok((decode_text(&label, &bytes),))
    })?;
    interface.func_wrap("digest", |store, (algorithm, key, bytes): (Algorithm, Option<Vec<u8>>, Vec<u8>)| {
        charge(store, key.as_ref().map_or(0, Vec::len) + bytes.len())?;
        let function = match algorithm {
            Algorithm::Md5 => digest::<md5::Md5>,
            Algorithm::Sha1 => digest::<sha1::Sha1>,
            Algorithm::Sha224 => digest::<sha2::Sha224>,
            Algorithm::Sha256 => digest::<sha2::Sha256>,
            Algorithm::Sha384 => digest::<sha2::Sha384>,
            Algorithm::Sha512 => digest::<sha2::Sha512>,
        };
        Ok((function(key.as_deref(), &bytes),))
    })
}

/// Takes fuel for processing `bytes`. If none is left, the guest traps as soon as it continues.
fn charge(mut store: StoreContextMut<'_, CallState>, bytes: usize) -> wasmtime::Result<()> {
    let fuel = store.get_fuel()?;
    store.set_fuel(fuel.saturating_sub(bytes as u64 * FUEL_PER_BYTE))
}

fn decode_text(label: &str, bytes: &[u8]) -> Option<DecodedText> {
    let encoding = encoding_rs::Encoding::for_label_no_replacement(label.as_bytes())?;
    let (text, is_lossy) = encoding.decode_without_bom_handling(bytes);
    Some(DecodedText { encoding: encoding.name().to_ascii_lowercase(), text: text.into_owned(), is_lossy })
}

fn digest<Hash: EagerHash + Digest>(key: Option<&[u8]>, bytes: &[u8]) -> Vec<u8> {
    let Some(key) = key else { return Hash::digest(bytes).to_vec() };
    let hmac = Hmac::<Hash>::new_from_slice(key).expect("HMAC accepts a key of any length");
    hmac.chain_update(bytes).finalize().into_bytes().to_vec()
}
