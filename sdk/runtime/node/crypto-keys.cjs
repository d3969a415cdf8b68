// The keys of `node:crypto` for packs: `KeyObject`, and the reading and generating of keys. crypto.cjs exports them.

const { AsymmetricKey, CURVES, toBase64Url } = require("../crypto/keys.js");
const { viewBytes } = require("../utf8.js");

const PEM = /-----BEGIN ((?:\w+ )*(?:KEY|CERTIFICATE))-----([^]*?)-----END \1-----/;
const PEM_PREFIXES = { pkcs1: "RSA ", sec1: "EC " };

/** The bytes or the `AsymmetricKey` of each `KeyObject`. */
const materials = new WeakMap();

class KeyObject {
  constructor(material) {
    materials.set(this, material);
    this.type = material.type ?? "secret";
    if (this.type === "secret") {
      this.symmetricKeySize = material.length;
    } else if (material.kind === "RSA") {
      this.asymmetricKeyType = "rsa";
      const publicExponent = BigInt(`0x${material.publicExponent.toHex()}`);
      this.asymmetricKeyDetails = { modulusLength: material.modulusLength, publicExponent };
    } else {
      const namedCurve = CURVES[material.kind];
      this.asymmetricKeyType = namedCurve ? "ec" : "ed25519";
      this.asymmetricKeyDetails = namedCurve ? { namedCurve } : {};
    }
  }

  export({ format, type, cipher } = {}) {
    const material = materials.get(this);
    if (this.type === "secret") return format === "jwk" ? { kty: "oct", k: toBase64Url(material) } : Buffer.from(material);
    if (format === "jwk") return material.toJwk();
    if (cipher) throw new Error("a pack cannot encrypt keys");
    const types = this.type === "public" ? ["spki", "pkcs1"] : ["pkcs8", "pkcs1", "sec1"];
    const der = types.includes(type) && ["pem", "der"].includes(format) && material.toDer(type);
    if (!der) throw new TypeError(`this key cannot be exported as ${type} in the format ${format}`);
    if (format === "der") return Buffer.from(der);
    const label = `${PEM_PREFIXES[type] ?? ""}${this.type.toUpperCase()} KEY`;
    return `-----BEGIN ${label}-----\n${der.toBase64().replace(/.{1,64}/g, "$&\n")}-----END ${label}-----\n`;
  }

  get [Symbol.toStringTag]() {
    return "KeyObject";
  }
}

/** Returns the `AsymmetricKey` of a `KeyObject`, a PEM document, or an object that has one as its `key`. */
function readKey(source) {
  const { key, format = "pem", encoding } = source?.key === undefined ? { key: source } : source;
  let result;
  if (key instanceof KeyObject) {
    result = key.type === "secret" ? undefined : materials.get(key);
  } else if (format === "jwk") {
    result = AsymmetricKey.fromJwk(key);
  } else {
    const bytes = typeof key === "string" ? Buffer.from(key, encoding) : Buffer.from(viewBytes(key));
    const der = format === "der" ? bytes : Buffer.from(PEM.exec(bytes.toString())?.[2] ?? "", "base64");
    result = AsymmetricKey.fromDer(viewBytes(der));
  }
  if (!result) throw new Error("expected an unencrypted key for RSA, P-256, P-384, P-521 or Ed25519");
  return result;
}

function readPrivateKey(source) {
  const key = readKey(source);
  if (key.type !== "private") throw new Error("expected a private key");
  return key;
}

function generateKeyPairSync(type, { namedCurve, ...encodings } = {}) {
  const curve = Object.keys(CURVES).find((name) => [name, CURVES[name]].includes(namedCurve));
  const kind = { ec: curve, ed25519: "Ed25519" }[type];
  if (!kind) throw new Error("a pack generates keys only for P-256, P-384, P-521 and Ed25519");
  const key = AsymmetricKey.generate(kind);
  const encode = (key, encoding) => (encoding ? new KeyObject(key).export(encoding) : new KeyObject(key));
  return {
    publicKey: encode(key.toPublic(), encodings.publicKeyEncoding),
    privateKey: encode(key, encodings.privateKeyEncoding),
  };
}

module.exports = { KeyObject, generateKeyPairSync, readKey, readPrivateKey };
