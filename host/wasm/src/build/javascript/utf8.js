// UTF-8 for the runtime. The engine has no codec. Its URI functions stand in for the host's at build time, but cost 800
// units of fuel per byte.

import codecs from "host:codecs";

import { building, needHost } from "./load-time.js";

/** Encodes a string, replacing lone surrogates. */
export function encodeUtf8(text) {
  if (!building) return codecs.encodeUtf8(text.toWellFormed());
  return Uint8Array.fromBase64(btoa(unescape(encodeURIComponent(text.toWellFormed()))));
}

/** Decodes a `Uint8Array`, replacing invalid sequences and keeping a byte order mark. */
export function decodeUtf8(bytes) {
  if (!building) return codecs.decodeUtf8(bytes);
  try {
    return decodeURIComponent(escape(atob(bytes.toBase64())));
  } catch {
    throw needHost("decodes invalid UTF-8");
  }
}

/** Returns a view of the bytes of an `ArrayBuffer`, a typed array or a `DataView`. */
export function viewBytes(source) {
  if (ArrayBuffer.isView(source)) return new Uint8Array(source.buffer, source.byteOffset, source.byteLength);
  if (source instanceof ArrayBuffer || source instanceof SharedArrayBuffer) return new Uint8Array(source);
  throw new TypeError("expected an ArrayBuffer, a typed array or a DataView");
}
