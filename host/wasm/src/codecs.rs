//! The `codecs` import: text encodings and digests, which would be slow or large inside an interpreter.
//!
//! Results depend only on the input from the guest, so they are the same whenever a flow is executed again. Work is
//! charged to the guest's fuel, so a loop of calls is bounded like any other. Wasmtime bounds the arguments of a call
//! (see `call`), and a result is at most three times as large.

use hmac::digest::{Digest, FixedOutput, Update, block_api::BlockSizeUser};
use hmac::{KeyInit, SimpleHmac};
use wasmtime::component::Linker;

use super::contract::codecs::{Algorithm, DecodedText};
use super::contract::{PACKAGE, Stop, VERSION};
use super::limits::charge_fuel;
use super::output::bad_output;

/// Fuel for a byte that is decoded from another encoding, or hashed.
const TRANSFORM_FUEL: u64 = 8;
/// An HMAC of nothing still hashes this many bytes.
const DIGEST_OVERHEAD_BYTES: usize = 512;
/// The unfinished digests of one call. Each takes a few hundred bytes of the host's memory.
const OPEN_DIGESTS_MAX: usize = 256;

/// Defines the `codecs` interface.
pub(super) fn add_codecs_to_linker<State: 'static>(
    linker: &mut Linker<State>,
    digests: fn(&mut State) -> &mut OpenDigests,
) -> wasmtime::Result<()> {
    let mut interface = linker.instance(&format!("{PACKAGE}/codecs@{VERSION}"))?;
    interface.func_wrap("decode-text", |mut store, (label, bytes): (String, Vec<u8>)| {
        charge_fuel(&mut store, (label.len() + bytes.len()) as u64 * TRANSFORM_FUEL)?;
        Ok((decode_text(&label, &bytes),))
    })?;
    interface.func_wrap("digest", |mut store, (algorithm, key, bytes): (Algorithm, Option<Vec<u8>>, Vec<u8>)| {
        let hashed = DIGEST_OVERHEAD_BYTES + key.as_ref().map_or(0, Vec::len) + bytes.len();
        charge_fuel(&mut store, hashed as u64 * TRANSFORM_FUEL)?;
        Ok((digest(algorithm, key.as_deref(), &bytes),))
    })?;
    interface.func_wrap("start-digest", move |mut store, (algorithm, key): (Algorithm, Option<Vec<u8>>)| {
        let hashed = DIGEST_OVERHEAD_BYTES + key.as_ref().map_or(0, Vec::len);
        charge_fuel(&mut store, hashed as u64 * TRANSFORM_FUEL)?;
        Ok((digests(store.data_mut()).insert(start_digest(algorithm, key.as_deref()))?,))
    })?;
    interface.func_wrap("update-digest", move |mut store, (handle, bytes): (u32, Vec<u8>)| {
        charge_fuel(&mut store, bytes.len() as u64 * TRANSFORM_FUEL)?;
        digests(store.data_mut()).get(handle)?.add(&bytes);
        Ok(())
    })?;
    interface.func_wrap("copy-digest", move |mut store, (handle,): (u32,)| {
        charge_fuel(&mut store, DIGEST_OVERHEAD_BYTES as u64 * TRANSFORM_FUEL)?;
        let digests = digests(store.data_mut());
        let copy = digests.get(handle)?.copy();
        Ok((digests.insert(copy)?,))
    })?;
    interface.func_wrap("finish-digest", move |mut store, (handle,): (u32,)| {
        charge_fuel(&mut store, DIGEST_OVERHEAD_BYTES as u64 * TRANSFORM_FUEL)?;
        Ok((digests(store.data_mut()).remove(handle)?.finish(),))
    })
}

/// The unfinished digests of a call, indexed by handle.
#[derive(Default)]
pub(super) struct OpenDigests(Vec<Option<Box<dyn Hasher>>>);

impl OpenDigests {
    fn insert(&mut self, hasher: Box<dyn Hasher>) -> Result<u32, Stop> {
        let index = self.0.iter().position(Option::is_none).unwrap_or(self.0.len());
        if index == OPEN_DIGESTS_MAX {
            return Err(Stop(bad_output(format!("{OPEN_DIGESTS_MAX} digests are unfinished: finish some first"))));
        }
        match self.0.get_mut(index) {
            Some(slot) => *slot = Some(hasher),
            None => self.0.push(Some(hasher)),
        }
        Ok(u32::try_from(index).expect("the index is below the limit"))
    }

    fn get(&mut self, handle: u32) -> Result<&mut Box<dyn Hasher>, Stop> {
        self.0.get_mut(handle as usize).and_then(Option::as_mut).ok_or_else(|| unknown_digest(handle))
    }

    fn remove(&mut self, handle: u32) -> Result<Box<dyn Hasher>, Stop> {
        self.0.get_mut(handle as usize).and_then(Option::take).ok_or_else(|| unknown_digest(handle))
    }
}

fn unknown_digest(handle: u32) -> Stop {
    Stop(bad_output(format!("{handle} is not the handle of an unfinished digest")))
}

/// A hash function or an HMAC, with its state.
trait Hasher: Send + Sync {
    fn add(&mut self, bytes: &[u8]);
    fn copy(&self) -> Box<dyn Hasher>;
    fn finish(self: Box<Self>) -> Vec<u8>;
}

impl<State: FixedOutput + Clone + Send + Sync + 'static> Hasher for State {
    fn add(&mut self, bytes: &[u8]) {
        Update::update(self, bytes);
    }

    fn copy(&self) -> Box<dyn Hasher> {
        Box::new(self.clone())
    }

    fn finish(self: Box<Self>) -> Vec<u8> {
        self.finalize_fixed().to_vec()
    }
}

/// Decodes `bytes`, or returns `None` unless `label` names an encoding of the WHATWG Encoding Standard.
pub fn decode_text(label: &str, bytes: &[u8]) -> Option<DecodedText> {
    let encoding = encoding_rs::Encoding::for_label_no_replacement(label.as_bytes())?;
    let (text, is_lossy) = encoding.decode_without_bom_handling(bytes);
    Some(DecodedText { encoding: encoding.name().to_ascii_lowercase(), text: text.into_owned(), is_lossy })
}

fn digest(algorithm: Algorithm, key: Option<&[u8]>, bytes: &[u8]) -> Vec<u8> {
    let mut hasher = start_digest(algorithm, key);
    hasher.add(bytes);
    hasher.finish()
}

fn start_digest(algorithm: Algorithm, key: Option<&[u8]>) -> Box<dyn Hasher> {
    match algorithm {
        Algorithm::Md5 => start_with::<md5::Md5>(key),
        Algorithm::Sha1 => start_with::<sha1::Sha1>(key),
        Algorithm::Sha224 => start_with::<sha2::Sha224>(key),
        Algorithm::Sha256 => start_with::<sha2::Sha256>(key),
        Algorithm::Sha384 => start_with::<sha2::Sha384>(key),
        Algorithm::Sha512 => start_with::<sha2::Sha512>(key),
    }
}

fn start_with<Hash: Digest + BlockSizeUser + Hasher + Clone + 'static>(key: Option<&[u8]>) -> Box<dyn Hasher> {
    match key {
        Some(key) => Box::new(SimpleHmac::<Hash>::new_from_slice(key).expect("HMAC accepts a key of any length")),
        None => Box::new(Hash::new()),
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    /// The first 16 bytes of the digests of `abc` (RFC 1321, FIPS 180), and of HMAC test case 2 (RFCs 2202 and 4231).
    #[test]
    fn digests_match_published_vectors() {
        for (algorithm, plain, keyed, length) in [
            (Algorithm::Md5, "900150983cd24fb0d6963f7d28e17f72", "750c783e6ab0b503eaa86e310a5db738", 16),
            (Algorithm::Sha1, "a9993e364706816aba3e25717850c26c", "effcdf6ae5eb2fa2d27416d5f184df9c", 20),
            (Algorithm::Sha224, "23097d223405d8228642a477bda255b3", "a30e01098bc6dbbf45690f3a7e9e6d0f", 28),
            (Algorithm::Sha256, "ba7816bf8f01cfea414140de5dae2223", "5bdcc146bf60754e6a042426089575c7", 32),
            (Algorithm::Sha384, "cb00753f45a35e8bb5a03d699ac65007", "af45d2e376484031617f78d2b58a6b1b", 48),
            (Algorithm::Sha512, "ddaf35a193617abacc417349ae204131", "164b7a7bfcf819e2e395fbe73b56e0a3", 64),
        ] {
            let hmac = digest(algorithm, Some(b"Jefe"), b"what do ya want for nothing?");
            let actual =
                [digest(algorithm, None, b"abc"), hmac].map(|bytes| (HEXLOWER.encode(&bytes[..16]), bytes.len()));
            assert_eq!(actual, [(plain.to_owned(), length), (keyed.to_owned(), length)]);
            assert_ne!(digest(algorithm, Some(b""), b"abc"), digest(algorithm, None, b"abc"));
        }
    }

    #[test]
    fn open_digests_are_independent_and_bounded() {
        let mut digests = OpenDigests::default();
        let first = digests.insert(start_digest(Algorithm::Sha256, None)).unwrap();
        digests.get(first).unwrap().add(b"a");
        for _ in 1..OPEN_DIGESTS_MAX {
            let copy = digests.get(first).unwrap().copy();
            digests.insert(copy).unwrap();
        }
        assert!(digests.insert(start_digest(Algorithm::Md5, None)).is_err());
        digests.get(first).unwrap().add(b"bc");
        assert_eq!(digests.remove(first).unwrap().finish(), digest(Algorithm::Sha256, None, b"abc"));
        assert_eq!(digests.remove(1).unwrap().finish(), digest(Algorithm::Sha256, None, b"a"));
        assert!(digests.get(first).is_err() && digests.remove(u32::MAX).is_err());
        assert_eq!(digests.insert(start_digest(Algorithm::Md5, None)).unwrap(), first);
    }

    #[test]
    fn text_is_decoded_by_the_labels_of_the_encoding_standard() {
        for (label, bytes, encoding, text, is_lossy) in [
            (" Latin1 ", &b"\x80\xe4"[..], "windows-1252", "€ä", false),
            ("sjis", b"\x93\xfa\x96\x7b", "shift_jis", "日本", false),
            ("utf-16", b"\xff\xfea\0", "utf-16le", "\u{feff}a", false),
            ("windows-1252", b"\xef\xbb\xbf", "windows-1252", "ï»¿", false),
            ("utf8", b"a\xe2\x82", "utf-8", "a\u{fffd}", true),
        ] {
            let decoded = decode_text(label, bytes).unwrap();
            assert_eq!((&*decoded.encoding, &*decoded.text, decoded.is_lossy), (encoding, text, is_lossy));
        }
        assert!(["utf-7", "iso-2022-kr", ""].iter().all(|label| decode_text(label, b"").is_none()));
    }
}
