//! Zstandard compression of the bodies and header lists that the store keeps in its rows.
//!
//! Each value is compressed by itself, as one frame. The caller records whether a stored value is compressed.

use std::cell::RefCell;
use std::ops::RangeInclusive;

use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::get_frame_content_size;

/// Sizes that are compressed. Smaller values gain too little. The upper end bounds what a corrupt frame can allocate.
const INPUT_BYTES: RangeInclusive<usize> = 512..=1024 * 1024;

/// The fastest level that still entropy-codes literals.
const LEVEL: i32 = 1;

thread_local! {
    // Creating a context costs more than compressing a typical webhook.
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(Compressor::new(LEVEL).expect("the level is valid"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Returns a compressed frame, or `None` if the value should be stored verbatim.
pub fn compress(value: &[u8]) -> Option<Vec<u8>> {
    if !INPUT_BYTES.contains(&value.len()) {
        return None;
    }
    let mut frame = COMPRESSOR.with_borrow_mut(|compressor| compressor.compress(value)).ok()?;
    frame.shrink_to_fit();
    (frame.len() < value.len()).then_some(frame)
}

/// Reverses [`compress`]. Returns `None` if the frame is corrupt.
pub fn decompress(frame: &[u8]) -> Option<Vec<u8>> {
    let size = usize::try_from(get_frame_content_size(frame).ok()??).ok().filter(|size| size <= INPUT_BYTES.end())?;
    DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress(frame, size)).ok()
}
