// Public and private keys, and their signatures. The engine computes them: see sdk/engine/src/keys.rs.
//
// `crypto.subtle` and `node:crypto` both wrap the `AsymmetricKey` of this file.

import { randomBytes } from "./primitives.js";

const BASE64_URL = { alphabet: "base64url", omitPadding: true };
export const toBase64Url = (bytes) => Uint8Array.prototype.toBase64.call(bytes, BASE64_URL);
export const fromBase64Url = (text) => Uint8Array.fromBase64(text.replace(/\+/g, "-").replace(/\//g, "_"), BASE64_URL);

/** The names of the curves, and what OpenSSL calls them. */
export const CURVES = { "P-256": "prime256v1", "P-384": "secp384r1", "P-521": "secp521r1" };
/** The first byte of a point that has both of its coordinates. */
const UNCOMPRESSED = 4;
const RSA_SECRETS = ["d", "p", "q", "dp", "dq", "qi"];

/** A valid key. Its `kind` is `RSA`, `Ed25519` or a curve. A function that cannot create one returns `undefined`. */
export class AsymmetricKey {
  #parts;

  constructor(parts) {
    this.#parts = parts;
    this.kind = parts.kind;
    this.type = parts.private.length > 0 ? "private" : "public";
  }

  /** `kind` must not be `RSA`. */
  static generate(kind) {
    return new AsymmetricKey(forebayEngine.keys.generate(kind, randomBytes(32)));
  }

  /** If there is a `format`, no other is accepted. */
  static fromDer(bytes, format) {
    const decoded = forebayEngine.keys.decode(bytes);
    return decoded && decoded.format === (format ?? decoded.format) ? new AsymmetricKey(decoded.key) : undefined;
  }

  static #fromParts(parts) {
    const der = forebayEngine.keys.encode(parts, parts.private.length > 0 ? "pkcs8" : "spki");
    return der ? AsymmetricKey.fromDer(der) : undefined;
  }

  static fromPoint(kind, point) {
    return AsymmetricKey.#fromParts({ kind, public: [point], private: [] });
  }

  static fromJwk(jwk) {
    const read = (...names) => names.map((name) => fromBase64Url(jwk[name]));
    const secrets = (...names) => (jwk.d === undefined ? [] : read(...names));
    let parts;
    try {
      if (jwk.kty === "RSA") {
        // Some providers publish the modulus with a leading zero.
        const [n, e] = read("n", "e").map((bytes) => bytes.subarray(bytes.findIndex(Boolean)));
        parts = { kind: "RSA", public: [n, e], private: secrets("d", "p", "q") };
      } else if (jwk.kty === "EC" && Object.hasOwn(CURVES, jwk.crv)) {
        const [x, y] = read("x", "y");
        parts = { kind: jwk.crv, public: [Uint8Array.of(UNCOMPRESSED, ...x, ...y)], private: secrets("d") };
      } else if (jwk.kty === "OKP" && jwk.crv === "Ed25519") {
        parts = { kind: jwk.crv, public: read("x"), private: secrets("d") };
      }
    } catch {
      // A member is missing, or is not Base64.
    }
    return parts && AsymmetricKey.#fromParts(parts);
  }

  get point() {
    return this.#parts.public[0].slice();
  }

  get modulusLength() {
    const [n] = this.#parts.public;
    return n.length * 8 - (Math.clz32(n[0]) - 24);
  }

  get publicExponent() {
    return this.#parts.public[1].slice();
  }

  toPublic() {
    return new AsymmetricKey({ ...this.#parts, private: [] });
  }

  /** Returns `null` if the format cannot hold this key. */
  toDer(format) {
    return forebayEngine.keys.encode(this.#parts, format);
  }

  toJwk() {
    const [first, second] = this.#parts.public;
    const secrets = Object.fromEntries(this.#parts.private.map((part, i) => [RSA_SECRETS[i], toBase64Url(part)]));
    if (this.kind === "RSA") return { kty: "RSA", n: toBase64Url(first), e: toBase64Url(second), ...secrets };
    if (this.kind === "Ed25519") return { crv: this.kind, ...secrets, x: toBase64Url(first), kty: "OKP" };
    const middle = (first.length + 1) / 2;
    const [x, y] = [first.subarray(1, middle), first.subarray(middle)].map(toBase64Url);
    return { kty: "EC", x, y, crv: this.kind, ...secrets };
  }

  /** Returns `null` if the key is too short for the scheme. */
  sign(scheme, input) {
    return forebayEngine.keys.sign(this.#parts, { isPss: false, isDer: false, ...scheme }, input);
  }

  verify(scheme, input, signature) {
    return forebayEngine.keys.verify(this.#parts, { isPss: false, isDer: false, ...scheme }, input, signature);
  }
}
