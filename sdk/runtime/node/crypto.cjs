// `node:crypto` for packs: hashes, HMAC, signatures and random values. Its other functions throw.

const { DIGEST_PART_BYTES, OpenDigest, RANDOM_BYTES_MAX, digest, isSameSecret } = require("../crypto/primitives.js");
const { crypto: webcrypto } = require("../features/crypto.js");
const { viewBytes } = require("../utf8.js");
const { KeyObject, generateKeyPairSync, readKey, readPrivateKey } = require("./crypto-keys.cjs");
const { constants } = require("constants:crypto");

const HASHES = ["md5", "sha1", "sha224", "sha256", "sha384", "sha512"];
const RANDOM_INT_RANGE = 2 ** 48;
const REMEDY = "use a package such as @noble/ciphers, @noble/hashes or @noble/curves";

const copyBytes = (data, encoding) =>
  typeof data === "string" ? Buffer.from(data, encoding) : Buffer.from(viewBytes(data));

const hashName = (algorithm) => algorithm.toLowerCase().replace(/^rsa-|withrsaencryption$|-/g, "");

/** Collects short input for one call of the host, and passes longer input on as it arrives. */
class Hash {
  #algorithm;
  #key;
  #chunks = [];
  #length = 0;
  /** Replaces the chunks once the input is long. */
  #open;

  constructor(algorithm, key = null) {
    this.#algorithm = hashName(algorithm);
    this.#key = key;
    if (!HASHES.includes(this.#algorithm)) {
      throw new Error(`Digest method not supported: a pack has ${HASHES.join(", ")}. Use @noble/hashes for others`);
    }
  }

  #input() {
    if (!this.#chunks) throw new Error("Digest already called");
    return this.#chunks;
  }

  update(data, encoding) {
    const chunks = this.#input();
    const bytes = typeof data === "string" ? Buffer.from(data, encoding) : viewBytes(data);
    this.#length += bytes.length;
    if (this.#length <= DIGEST_PART_BYTES) {
      chunks.push(Buffer.from(bytes));
    } else {
      this.#open ??= OpenDigest.start(this.#algorithm, this.#key).update(viewBytes(Buffer.concat(chunks.splice(0))));
      this.#open.update(viewBytes(bytes));
    }
    return this;
  }

  copy() {
    const copy = new Hash(this.#algorithm, this.#key);
    copy.#chunks = [...this.#input()];
    copy.#length = this.#length;
    copy.#open = this.#open?.copy();
    return copy;
  }

  digest(encoding) {
    const chunks = this.#input();
    const bytes = this.#open?.finish() ?? digest(this.#algorithm, this.#key, Buffer.concat(chunks));
    const result = Buffer.from(bytes.buffer);
    this.#chunks = undefined;
    return encoding && encoding !== "buffer" ? result.toString(encoding) : result;
  }
}

/** Returns the parameters of a signature. `options` may be given instead of a key. */
function schemeOf(algorithm, { padding, saltLength = constants.RSA_PSS_SALTLEN_AUTO, dsaEncoding }, digestBytes) {
  const special = { [constants.RSA_PSS_SALTLEN_DIGEST]: digestBytes, [constants.RSA_PSS_SALTLEN_AUTO]: null };
  return {
    hash: hashName(algorithm),
    isPss: padding === constants.RSA_PKCS1_PSS_PADDING,
    saltBytes: saltLength in special ? special[saltLength] : saltLength,
    isDer: dsaEncoding !== "ieee-p1363",
  };
}

/** Signs or verifies input that comes in parts. */
class Signer {
  #algorithm;
  #hash;

  constructor(algorithm) {
    this.#algorithm = algorithm;
    this.#hash = new Hash(algorithm);
  }

  update(data, encoding) {
    this.#hash.update(data, encoding);
    return this;
  }

  write(data, encoding) {
    return Boolean(this.update(data, encoding));
  }

  end(data, encoding) {
    return data === undefined ? this : this.update(data, encoding);
  }

  /** Returns the first two arguments of the key's `sign` or `verify`. */
  #finish(key, options) {
    if (key.kind === "Ed25519") throw new Error("Ed25519 takes no digest: use `sign` or `verify` with `null`");
    const bytes = viewBytes(this.#hash.digest());
    return [schemeOf(this.#algorithm, options, bytes.length), bytes];
  }

  sign(options, encoding) {
    const key = readPrivateKey(options);
    const signature = key.sign(...this.#finish(key, options));
    if (!signature) throw new Error("the key cannot sign with this hash and salt");
    return encoding && encoding !== "buffer" ? Buffer.from(signature).toString(encoding) : Buffer.from(signature);
  }

  verify(options, signature, encoding) {
    const key = readKey(options);
    return key.verify(...this.#finish(key, options), viewBytes(copyBytes(signature, encoding)));
  }
}

function sign(algorithm, data, options) {
  const key = readPrivateKey(options);
  if (key.kind === "Ed25519" && !algorithm) return Buffer.from(key.sign({}, viewBytes(copyBytes(data))));
  return new Signer(algorithm ?? "sha256").update(data).sign(options);
}

function verify(algorithm, data, options, signature) {
  const key = readKey(options);
  if (key.kind === "Ed25519" && !algorithm) return key.verify({}, viewBytes(copyBytes(data)), viewBytes(signature));
  return new Signer(algorithm ?? "sha256").update(data).verify(options, signature);
}

function randomFillSync(target, offset = 0, size) {
  const unit = target.BYTES_PER_ELEMENT ?? 1;
  const end = size === undefined ? target.byteLength : (offset + size) * unit;
  if (offset < 0 || end > target.byteLength) throw new RangeError("the range is outside the buffer");
  for (let start = offset * unit; start < end; start += RANDOM_BYTES_MAX) {
    webcrypto.getRandomValues(viewBytes(target).subarray(start, Math.min(end, start + RANDOM_BYTES_MAX)));
  }
  return target;
}

const randomBytes = (size) => randomFillSync(Buffer.alloc(size));

function randomInt(...bounds) {
  const [min, max] = bounds.length > 1 ? bounds : [0, ...bounds];
  if (!Number.isSafeInteger(min) || !Number.isSafeInteger(max)) throw new TypeError("the bounds must be safe integers");
  const range = max - min;
  if (range <= 0 || range >= RANDOM_INT_RANGE) throw new RangeError("the range must be positive and below 2^48");
  // Values from the last, incomplete multiple of the range would favour small results.
  for (;;) {
    const value = randomBytes(6).readUIntBE(0, 6);
    if (value < RANDOM_INT_RANGE - (RANDOM_INT_RANGE % range)) return min + (value % range);
  }
}

/** Lets a function take a callback for its result. */
const withCallback =
  (compute) =>
  (...args) => {
    const callback = typeof args.at(-1) === "function" && args.pop();
    const result = compute(...args);
    return callback ? queueMicrotask(() => callback(null, result)) : result;
  };

const supported = {
  KeyObject,
  ...require("constants:crypto"),
  createHash: (algorithm) => new Hash(algorithm),
  createHmac: (algorithm, key, options) =>
    new Hash(algorithm, key instanceof KeyObject ? key.export() : copyBytes(key, options?.encoding)),
  createPrivateKey: (key) => new KeyObject(readPrivateKey(key)),
  createPublicKey: (key) => new KeyObject(readKey(key).toPublic()),
  createSecretKey: (key, encoding) => new KeyObject(copyBytes(key, encoding)),
  createSign: (algorithm) => new Signer(algorithm),
  createVerify: (algorithm) => new Signer(algorithm),
  generateKeyPairSync,
  getHashes: () => [...HASHES],
  getRandomValues: (array) => webcrypto.getRandomValues(array),
  hash: (algorithm, data, encoding = "hex") => new Hash(algorithm).update(data).digest(encoding),
  randomBytes: withCallback(randomBytes),
  randomFill: withCallback(randomFillSync),
  randomFillSync,
  randomInt: withCallback(randomInt),
  randomUUID: () => webcrypto.randomUUID(),
  sign: withCallback(sign),
  subtle: webcrypto.subtle,
  timingSafeEqual(left, right) {
    if (left.byteLength !== right.byteLength) throw new RangeError("Input buffers must have the same byte length");
    return isSameSecret(viewBytes(left), viewBytes(right));
  },
  verify: withCallback(verify),
  webcrypto,
};

module.exports = require("./unsupported.cjs")("crypto", supported, REMEDY);
