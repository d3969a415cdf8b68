// `crypto.subtle`, with digests and signatures.

import { viewBytes } from "../utf8.js";
import { AsymmetricKey, CURVES, fromBase64Url, toBase64Url } from "./keys.js";
import { digest, isSameSecret, randomBytes } from "./primitives.js";

const BLOCK_BITS = { "SHA-1": 512, "SHA-256": 512, "SHA-384": 1024, "SHA-512": 1024 };
/** The algorithms, and how the `alg` of their keys starts in a JWK. */
const JWK_PREFIXES = { HMAC: "HS", "RSASSA-PKCS1-v1_5": "RS", "RSA-PSS": "PS", ECDSA: "ES", Ed25519: "Ed" };
const USAGES = { secret: ["sign", "verify"], private: ["sign"], public: ["verify"] };

function fail(name, message) {
  throw new DOMException(message, name);
}

function unsupported(what) {
  const remedy = "For ciphers and derived keys, use @noble/ciphers and @noble/hashes";
  fail("NotSupportedError", `${what} is not supported: a pack has digests and signatures. ${remedy}`);
}

function required(parameters, name) {
  if (parameters[name] === undefined) throw new TypeError(`the algorithm needs \`${name}\``);
  return parameters[name];
}

/** Returns the key of `table` that an algorithm or its name stands for. */
function nameIn(table, algorithm) {
  const given = String(typeof algorithm === "object" ? required(algorithm, "name") : algorithm);
  return Object.keys(table).find((name) => name.toUpperCase() === given.toUpperCase()) ?? unsupported(given);
}

const hashOf = (algorithm) => ({ name: nameIn(BLOCK_BITS, required(algorithm, "hash")) });
const hostName = (hash) => hash.name.replace("SHA-", "sha");

/** Returns what a key's `algorithm` takes from the parameters, and the kind of key that they need. */
function describe(parameters) {
  const name = nameIn(JWK_PREFIXES, parameters);
  if (name === "Ed25519") return { algorithm: { name }, kind: name };
  if (name !== "ECDSA") return { algorithm: { name, hash: hashOf(parameters) }, kind: name === "HMAC" ? name : "RSA" };
  const namedCurve = required(parameters, "namedCurve");
  if (!Object.hasOwn(CURVES, namedCurve)) unsupported(namedCurve);
  return { algorithm: { name, namedCurve }, kind: namedCurve };
}

/** Returns the values that `alg` may have in a JWK. */
function jwkAlgorithms({ name, hash, namedCurve }) {
  if (name === "Ed25519") return [name, "EdDSA"];
  return [JWK_PREFIXES[name] + (hash?.name ?? namedCurve).replace(/.*-/, "").replace("521", "512")];
}

/** The bytes or the `AsymmetricKey` of each `CryptoKey`. */
const materials = new WeakMap();

function materialOf(key) {
  if (!materials.has(key)) throw new TypeError("expected a CryptoKey");
  return materials.get(key);
}

function checkUsages(usages, type) {
  if (usages.some((usage) => !USAGES[type].includes(usage)) || (usages.length === 0 && type !== "public")) {
    fail("SyntaxError", `a ${type} key can only ${USAGES[type].join(" and ")}`);
  }
}

export class CryptoKey {
  constructor(material, algorithm, extractable, usages) {
    this.type = material.type ?? "secret";
    checkUsages(usages, this.type);
    this.extractable = Boolean(extractable);
    this.algorithm = { ...algorithm };
    if (this.type === "secret") this.algorithm.length = material.length * 8;
    if (material.kind === "RSA") {
      const { modulusLength, publicExponent } = material;
      this.algorithm = { name: algorithm.name, modulusLength, publicExponent, hash: algorithm.hash };
    }
    this.usages = USAGES[this.type].filter((usage) => usages.includes(usage));
    materials.set(this, material);
  }

  get [Symbol.toStringTag]() {
    return "CryptoKey";
  }
}

function readJwk(jwk, algorithm, extractable, usages) {
  const isAllowed =
    (jwk.use === undefined || jwk.use === "sig" || usages.length === 0) &&
    (jwk.key_ops === undefined || usages.every((usage) => jwk.key_ops.includes(usage))) &&
    (jwk.alg === undefined || jwkAlgorithms(algorithm).includes(jwk.alg)) &&
    (jwk.ext !== false || !extractable);
  if (!isAllowed) fail("DataError", "the JWK's `use`, `key_ops`, `alg` or `ext` does not allow this");
  if (algorithm.name !== "HMAC") return AsymmetricKey.fromJwk(jwk);
  return jwk.kty === "oct" && typeof jwk.k === "string" ? fromBase64Url(jwk.k) : undefined;
}

function readBytes(format, bytes, kind) {
  if (format === "raw" && kind === "HMAC") return bytes.slice();
  if (format === "raw" && kind !== "RSA") return AsymmetricKey.fromPoint(kind, bytes);
  if (format === "raw" || kind === "HMAC") fail("NotSupportedError", `an ${kind} key has no format ${format}`);
  return AsymmetricKey.fromDer(bytes, format);
}

/** Returns the key's material, and the first two arguments of its `sign` or `verify`. */
function prepare(usage, parameters, key, data) {
  const name = nameIn(JWK_PREFIXES, parameters);
  const material = materialOf(key);
  if (name !== key.algorithm.name) fail("InvalidAccessError", `the key is not for ${name}`);
  if (!key.usages.includes(usage)) fail("InvalidAccessError", `the key may not ${usage}`);
  if (name === "Ed25519") return { material, scheme: {}, input: viewBytes(data) };
  const hash = hostName(key.algorithm.hash ?? hashOf(parameters));
  const scheme = name === "RSA-PSS" ? { hash, isPss: true, saltBytes: required(parameters, "saltLength") } : { hash };
  return { material, scheme, input: digest(hash, name === "HMAC" ? material : null, viewBytes(data)) };
}

function checkFormat(format) {
  if (!["raw", "spki", "pkcs8", "jwk"].includes(format)) throw new TypeError(`${format} is not a format of keys`);
}

export class SubtleCrypto {
  async digest(algorithm, data) {
    return digest(hostName({ name: nameIn(BLOCK_BITS, algorithm) }), null, viewBytes(data)).buffer;
  }

  async generateKey(parameters, extractable, usages) {
    const { algorithm, kind } = describe(parameters);
    checkUsages(usages, "secret");
    if (kind === "HMAC") {
      const bits = parameters.length ?? BLOCK_BITS[algorithm.hash.name];
      if (bits === 0 || bits % 8 !== 0) fail("OperationError", "the length must be a positive multiple of 8");
      return new CryptoKey(randomBytes(bits / 8), algorithm, extractable, usages);
    }
    if (kind === "RSA") fail("NotSupportedError", "a pack cannot generate RSA keys: import one, or use a curve");
    const key = AsymmetricKey.generate(kind);
    const only = (usage) => usages.filter((given) => given === usage);
    return {
      publicKey: new CryptoKey(key.toPublic(), algorithm, true, only("verify")),
      privateKey: new CryptoKey(key, algorithm, extractable, only("sign")),
    };
  }

  async importKey(format, data, parameters, extractable, usages) {
    checkFormat(format);
    const { algorithm, kind } = describe(parameters);
    const material =
      format === "jwk" ? readJwk(data, algorithm, extractable, usages) : readBytes(format, viewBytes(data), kind);
    const isValid = kind === "HMAC" ? material?.length > 0 : material?.kind === kind;
    if (!isValid) fail("DataError", `the data is not a valid ${kind} key in the format ${format}`);
    return new CryptoKey(material, algorithm, extractable, usages);
  }

  async exportKey(format, key) {
    checkFormat(format);
    const material = materialOf(key);
    if (!key.extractable) fail("InvalidAccessError", "the key is not extractable");
    if (format === "jwk") {
      const members = key.type === "secret" ? { kty: "oct", k: toBase64Url(material) } : material.toJwk();
      const [alg] = jwkAlgorithms(key.algorithm);
      return { key_ops: [...key.usages], ext: true, ...members, ...(key.algorithm.name !== "ECDSA" && { alg }) };
    }
    if (key.type === "secret" && format === "raw") return material.slice().buffer;
    if (key.type === "public" && format === "raw" && material.kind !== "RSA") return material.point.buffer;
    if (format === { public: "spki", private: "pkcs8" }[key.type]) return material.toDer(format).buffer;
    return fail("InvalidAccessError", `this ${key.type} key has no format ${format}`);
  }

  async sign(parameters, key, data) {
    const { material, scheme, input } = prepare("sign", parameters, key, data);
    const signature = key.type === "secret" ? input : material.sign(scheme, input);
    return signature?.buffer ?? fail("OperationError", "the key is too short for this hash and salt");
  }

  async verify(parameters, key, signature, data) {
    const { material, scheme, input } = prepare("verify", parameters, key, data);
    const bytes = viewBytes(signature);
    return key.type === "secret" ? isSameSecret(input, bytes) : material.verify(scheme, input, bytes);
  }
}

for (const name of ["encrypt", "decrypt", "deriveBits", "deriveKey", "wrapKey", "unwrapKey"]) {
  SubtleCrypto.prototype[name] = async () => unsupported(`crypto.subtle.${name}`);
}
