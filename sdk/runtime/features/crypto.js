// Installs Web Crypto, if the pack mentions it. Its random values come from the host. See ../features.js.

import { RANDOM_BYTES_MAX, randomBytes } from "../crypto/primitives.js";
import { CryptoKey, SubtleCrypto } from "../crypto/subtle.js";
import { install } from "../install.js";
import { viewBytes } from "../utf8.js";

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
    // Set the version (4) and the variant of RFC 9562.
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    const hex = bytes.toHex();
    return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-${hex.slice(12, 16)}-${hex.slice(16, 20)}-${hex.slice(20)}`;
  }
}

export const crypto = new Crypto();

install({ Crypto, CryptoKey, SubtleCrypto, crypto });
