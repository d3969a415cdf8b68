// UTF-8 for the runtime. Encoding replaces lone surrogates. Decoding replaces invalid sequences, and keeps a byte order
// mark.

export const { decodeUtf8, encodeUtf8 } = forebayEngine;

/** Returns a view of the bytes of an `ArrayBuffer`, a typed array or a `DataView`. */
export function viewBytes(source) {
  if (ArrayBuffer.isView(source)) return new Uint8Array(source.buffer, source.byteOffset, source.byteLength);
  if (source instanceof ArrayBuffer || source instanceof SharedArrayBuffer) return new Uint8Array(source);
  throw new TypeError("expected an ArrayBuffer, a typed array or a DataView");
}
