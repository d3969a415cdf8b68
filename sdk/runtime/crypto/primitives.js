// What the host provides for cryptography: digests, HMAC and random bytes.
//
// `crypto.subtle` and `node:crypto` are built on these. While `building` is set, top-level code is running at build
// time, where there is no host. `needHost` then makes the build defer that code to each call (see ../load-time.js).

import codecs from "host:codecs";
import random from "host:random";

import { building, needHost } from "../load-time.js";

/** The limit of one call, in the standard and in the host. */
export const RANDOM_BYTES_MAX = 65_536;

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

export function randomBytes(length) {
  if (!building) return random.secureBytes(length);
  // This build is discarded. Continuing lets it check the rest of the module.
  needHost("draws random numbers");
  return Uint8Array.from({ length }, () => Math.random() * 256);
}
