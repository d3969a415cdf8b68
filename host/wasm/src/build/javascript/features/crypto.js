// The parts of Web Crypto that the host provides: random values, digests and HMAC.

import codecs from "host:codecs";
import random from "host:random";

import { install } from "../install.js";
import { building, needHost } from "../load-time.js";
import { viewBytes } from "../utf8.js";

/** The limit of one call, in the standard and in the host. */
export const RANDOM_BYTES_MAX = 65_536;

const BLOCK_BITS = { "SHA-1": 512, "SHA-256": 512, "SHA-384": 1024, "SHA-512": 1024 };
const BASE64_URL = { alphabet: "base64url", omitPadding: true };

/** The most that is hashed in one call. The host accepts this much whatever the pack's limits are. */
export const DIGEST_PART_BYTES = 256 * 1024;

/** Returns the digest of `bytes`, or their HMAC if `key` is not null. */
export function digest(algorithm, key, bytes) {
  if (building) throw needHost("computes a digest");
  if (bytes.length <= DIGEST_PART_BYTES) return codecs.digest(algorithm, key, bytes);
  return OpenDigest.start(algorithm, key).update(bytes).finish();
}

/** A digest whose state is in the host, which holds a limited number of them. */
export class OpenDigest {
  #handle;

  constructor(handle) {
    this.#handle = handle;
  }

  static start(algorithm, key) {
    if (building) throw needHost("computes a digest");
    return new OpenDigest(codecs.startDigest(algorithm, key));
  }

  update(bytes) {
    for (let start = 0; start < bytes.length; start += DIGEST_PART_BYTES) {
      codecs.updateDigest(this.#handle, bytes.subarray(start, start + DIGEST_PART_BYTES));
    }
    return this;
  }

  copy() {
    return new OpenDigest(codecs.copyDigest(this.#handle));
  }

  finish() {
    return codecs.finishDigest(this.#handle);
  }
}

/** Compares two byte arrays in a time that depends only on their length. */
export const isSameSecret = (left, right) =>
  left.length === right.length && left.reduce((difference, byte, index) => difference | (byte ^ right[index]), 0) === 0;

function randomBytes(length) {
  if (!building) return random.secureBytes(length);
  // This build is discarded. Continuing lets it check the rest of the module.
  needHost("draws random numbers");
  return Uint8Array.from({ length }, () => Math.random() * 256);
}

function unsupported(what) {
  const supported = "packs have only random values, SHA digests and HMAC. Use a package such as @noble/curves";
  return new DOMException(`${what} is not supported: ${supported}`, "NotSupportedError");
}

const nameOf = (algorithm) => String(algorithm?.name ?? algorithm).toUpperCase();
const hostName = (hash) => hash.replace("SHA-", "sha");

function hashName(algorithm) {
  if (!Object.hasOwn(BLOCK_BITS, nameOf(algorithm))) throw unsupported(nameOf(algorithm));
  return nameOf(algorithm);
}

function requireHmac(algorithm) {
  if (nameOf(algorithm) !== "HMAC") throw unsupported(nameOf(algorithm));
}

const secrets = new WeakMap();

class CryptoKey {
  type = "secret";

  constructor(secret, algorithm, extractable, usages) {
    if (secret.length === 0) throw new DOMException("the key is empty", "DataError");
    if (usages.length === 0 || usages.some((usage) => usage !== "sign" && usage !== "verify")) {
      throw new DOMException("an HMAC key can only sign and verify", "SyntaxError");
    }
    this.extractable = Boolean(extractable);
    this.algorithm = { name: "HMAC", hash: { name: hashName(algorithm.hash) }, length: secret.length * 8 };
    this.usages = [...usages];
    secrets.set(this, secret);
  }

  get [Symbol.toStringTag]() {
    return "CryptoKey";
  }
}

function hmac(usage, algorithm, key, data) {
  requireHmac(algorithm);
  if (!secrets.has(key)) throw new TypeError("expected a CryptoKey");
  if (!key.usages.includes(usage)) throw new DOMException(`the key may not ${usage}`, "InvalidAccessError");
  return digest(hostName(key.algorithm.hash.name), secrets.get(key), viewBytes(data));
}

class SubtleCrypto {
  async digest(algorithm, data) {
    return digest(hostName(hashName(algorithm)), null, viewBytes(data)).buffer;
  }

  async generateKey(algorithm, extractable, usages) {
    requireHmac(algorithm);
    const bits = algorithm.length ?? BLOCK_BITS[hashName(algorithm.hash)];
    return new CryptoKey(randomBytes(Math.ceil(bits / 8)), algorithm, extractable, usages);
  }

  async importKey(format, data, algorithm, extractable, usages) {
    requireHmac(algorithm);
    if (format !== "raw" && format !== "jwk") throw unsupported(`the format ${format}`);
    if (format === "jwk" && data.kty !== "oct") throw new DOMException("the key is not symmetric", "DataError");
    const secret = format === "raw" ? viewBytes(data).slice() : Uint8Array.fromBase64(data.k, BASE64_URL);
    return new CryptoKey(secret, algorithm, extractable, usages);
  }

  async exportKey(format, key) {
    if (!key.extractable) throw new DOMException("the key is not extractable", "InvalidAccessError");
    if (format === "raw") return secrets.get(key).slice().buffer;
    if (format !== "jwk") throw unsupported(`the format ${format}`);
    const alg = key.algorithm.hash.name.replace("SHA-", "HS");
    return { key_ops: [...key.usages], ext: true, kty: "oct", k: secrets.get(key).toBase64(BASE64_URL), alg };
  }

  async sign(algorithm, key, data) {
    return hmac("sign", algorithm, key, data).buffer;
  }

  async verify(algorithm, key, signature, data) {
    return isSameSecret(hmac("verify", algorithm, key, data), viewBytes(signature));
  }
}

for (const name of ["encrypt", "decrypt", "deriveBits", "deriveKey", "wrapKey", "unwrapKey"]) {
  SubtleCrypto.prototype[name] = () => Promise.reject(unsupported(`crypto.subtle.${name}`));
}

class Crypto {
  subtle = new SubtleCrypto();

  getRandomValues(array) {
    if (!ArrayBuffer.isView(array) || !/int/i.test(array[Symbol.toStringTag])) {
      throw new DOMException("expected an array of integers", "TypeMismatchError");
    }
    if (array.byteLength > RANDOM_BYTES_MAX) {
      throw new DOMException(`at most ${RANDOM_BYTES_MAX} bytes can be requested at once`, "QuotaExceededError");
    }
    viewBytes(array).set(randomBytes(array.byteLength));
    return array;
  }

  randomUUID() {
    const bytes = randomBytes(16);
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    const hex = bytes.toHex();
    return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-${hex.slice(12, 16)}-${hex.slice(16, 20)}-${hex.slice(20)}`;
  }
}

export const crypto = new Crypto();

install({ Crypto, CryptoKey, SubtleCrypto, crypto });
