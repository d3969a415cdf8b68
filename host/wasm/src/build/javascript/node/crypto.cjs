// Hashes, HMAC and random values.

const {
  DIGEST_PART_BYTES,
  OpenDigest,
  RANDOM_BYTES_MAX,
  crypto: webcrypto,
  digest,
  isSameSecret,
} = require("../features/crypto.js");
const { viewBytes } = require("../utf8.js");

const HASHES = ["md5", "sha1", "sha224", "sha256", "sha384", "sha512"];
const RANDOM_INT_RANGE = 2 ** 48;
const REMEDY = "packs have only random values, hashes and HMAC. Use a package such as @noble/ciphers or @noble/curves";

const copyBytes = (data, encoding) =>
  typeof data === "string" ? Buffer.from(data, encoding) : Buffer.from(viewBytes(data));

/** Collects short input for one call of the host, and passes longer input on as it arrives. */
class Hash {
  #algorithm;
  #key;
  #chunks = [];
  #length = 0;
  /** Replaces the chunks once the input is long. */
  #open;

  constructor(algorithm, key = null) {
    this.#algorithm = algorithm.toLowerCase().replace(/^rsa-|-/g, "");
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

/** A secret key. There are no asymmetric ones. */
class KeyObject {
  type = "secret";
  #secret;

  constructor(secret) {
    this.#secret = secret;
    this.symmetricKeySize = secret.length;
  }

  export() {
    return Buffer.from(this.#secret);
  }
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
  createSecretKey: (key, encoding) => new KeyObject(copyBytes(key, encoding)),
  getHashes: () => [...HASHES],
  getRandomValues: (array) => webcrypto.getRandomValues(array),
  hash: (algorithm, data, encoding = "hex") => new Hash(algorithm).update(data).digest(encoding),
  randomBytes: withCallback(randomBytes),
  randomFill: withCallback(randomFillSync),
  randomFillSync,
  randomInt: withCallback(randomInt),
  randomUUID: () => webcrypto.randomUUID(),
  subtle: webcrypto.subtle,
  timingSafeEqual(left, right) {
    if (left.byteLength !== right.byteLength) throw new RangeError("Input buffers must have the same byte length");
    return isSameSecret(viewBytes(left), viewBytes(right));
  },
  webcrypto,
};

module.exports = require("./unsupported.cjs")("crypto", supported, REMEDY);
