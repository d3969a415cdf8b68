//! Stands in for the host's blobs and codecs, so that pure functions can be tested without a pack.
//!
//! A *pack* is the connector as it is built for Wasm, and only there do the host's functions exist. A *blob* is a body
//! in the host's object store. `host.rs` selects these functions on native targets.

use std::cell::RefCell;
use std::collections::HashMap;

use crate::Blob;
use crate::bindings::forebay::connector::codecs::DecodedText;

thread_local! {
    static BLOBS: RefCell<HashMap<String, Vec<u8>>> = RefCell::default();
}

/// Creates a blob that the current thread can read. A flow gets its blobs from responses instead.
pub fn blob(bytes: impl Into<Vec<u8>>) -> Blob {
    let bytes = bytes.into();
    BLOBS.with_borrow_mut(|blobs| {
        let blob = Blob { id: format!("blob_{:032x}", blobs.len()), offset: 0, size: bytes.len() as u64 };
        blobs.insert(blob.id.clone(), bytes);
        blob
    })
}

pub(crate) fn read_blob(id: &str, offset: u64, length: u32) -> Vec<u8> {
    BLOBS.with_borrow(|blobs| {
        let bytes = blobs.get(id).expect("the blob should come from `testing::blob`");
        let rest = bytes.get(offset as usize..).unwrap_or_default();
        rest[..rest.len().min(length as usize)].to_vec()
    })
}

pub(crate) fn decode_text(label: &str, bytes: &[u8]) -> Option<DecodedText> {
    let encoding = encoding_rs::Encoding::for_label_no_replacement(label.as_bytes())?;
    let (text, is_lossy) = encoding.decode_without_bom_handling(bytes);
    Some(DecodedText { encoding: encoding.name().to_ascii_lowercase(), text: text.into_owned(), is_lossy })
}
