// `TextEncoder` and `TextDecoder`, on top of the host's codecs.

import codecs from "host:codecs";

import { install } from "../install.js";
import { building, needHost } from "../load-time.js";
import { decodeUtf8, encodeUtf8, viewBytes } from "../utf8.js";

const NO_BYTES = new Uint8Array();

/** The longest sequence of bytes that encodes one character, in any encoding. */
const SEQUENCE_BYTES_MAX = 4;

const isContinuation = (byte) => (byte & 0xc0) === 0x80;

class TextEncoder {
  get encoding() {
    return "utf-8";
  }

  encode(text = "") {
    return encodeUtf8(`${text}`);
  }

  encodeInto(text, destination) {
    const bytes = encodeUtf8(`${text}`);
    let written = Math.min(bytes.length, destination.length);
    while (isContinuation(bytes[written])) written--;
    const fitting = bytes.subarray(0, written);
    destination.set(fitting);
    return { read: decodeUtf8(fitting).length, written };
  }
}

function decodeText(label, bytes) {
  if (building) throw needHost("decodes text that is not UTF-8");
  return codecs.decodeText(label, bytes);
}

class TextDecoder {
  #encoding;
  #fatal;
  #ignoreBOM;
  /** The end of the previous chunk, which may be the start of a character. */
  #pending = NO_BYTES;
  #isAtStart = true;

  constructor(label = "utf-8", options) {
    this.#encoding = /^utf-?8$/i.test(label) ? "utf-8" : decodeText(`${label}`.toWellFormed(), NO_BYTES)?.encoding;
    if (!this.#encoding) throw new RangeError(`The "${label}" encoding is not supported`);
    this.#fatal = Boolean(options?.fatal);
    this.#ignoreBOM = Boolean(options?.ignoreBOM);
  }

  get encoding() {
    return this.#encoding;
  }

  get fatal() {
    return this.#fatal;
  }

  get ignoreBOM() {
    return this.#ignoreBOM;
  }

  decode(input = NO_BYTES, options) {
    let bytes = viewBytes(input);
    if (this.#pending.length > 0) {
      const chunk = bytes;
      bytes = new Uint8Array(this.#pending.length + chunk.length);
      bytes.set(this.#pending);
      bytes.set(chunk, this.#pending.length);
    }
    this.#pending = NO_BYTES;
    if (options?.stream) {
      const end = this.#endOfLastCharacter(bytes);
      this.#pending = bytes.slice(end);
      bytes = bytes.subarray(0, end);
    }
    const dropsMark = this.#isAtStart && !this.#ignoreBOM && this.#encoding.startsWith("utf-");
    this.#isAtStart = !options?.stream || (this.#isAtStart && bytes.length === 0);
    const text = this.#decodeWhole(bytes);
    return dropsMark && text[0] === "\ufeff" ? text.slice(1) : text;
  }

  #decodeWhole(bytes) {
    if (this.#encoding === "utf-8" && (building || !this.#fatal)) return decodeUtf8(bytes);
    const { text, isLossy } = decodeText(this.#encoding, bytes);
    if (isLossy && this.#fatal) throw new TypeError(`The encoded data was not valid for encoding ${this.#encoding}`);
    return text;
  }

  /** Returns a position at which decoding can stop and start afresh. If there is none, the bytes have to wait. */
  #endOfLastCharacter(bytes) {
    const { length } = bytes;
    const earliest = Math.max(0, length - SEQUENCE_BYTES_MAX + 1);
    if (this.#encoding === "utf-8") {
      let start = length - 1;
      while (start > earliest && isContinuation(bytes[start])) start--;
      // The number of leading ones in the first byte is the length of a UTF-8 sequence.
      const sequenceLength = Math.clz32(~bytes[start] << 24);
      return sequenceLength > length - start && sequenceLength > 1 ? start : length;
    }
    if (this.#encoding.startsWith("utf-16")) {
      const end = length - (length % 2);
      const highByte = bytes[end - (this.#encoding === "utf-16le" ? 1 : 2)];
      // A high surrogate has to wait for the other half of its pair.
      return (highByte & 0xfc) === 0xd8 ? end - 2 : end;
    }
    // Its escape sequences apply to the rest of the stream.
    if (this.#encoding === "iso-2022-jp") return 0;
    for (let end = length; end >= earliest; end--) {
      if (!decodeText(this.#encoding, bytes.subarray(0, end)).text.endsWith("\ufffd")) return end;
    }
    return 0;
  }
}

install({ TextDecoder, TextEncoder });
