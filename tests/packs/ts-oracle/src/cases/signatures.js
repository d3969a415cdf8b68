// Signatures that contain random numbers cannot be compared, so each side verifies its own and those of `keys.json`.
import * as node from "node:crypto";

import { SignJWT, createLocalJWKSet, exportJWK, generateKeyPair, importPKCS8, importX509, jwtVerify } from "jose";
import jwt from "jsonwebtoken";

import { attempt, settled } from "../attempt.js";
import fixtures from "./keys.json" with { type: "json" };

const { subtle } = crypto;
const { certificate, derSignature, keys, tokens } = fixtures;
const KINDS = Object.keys(keys);
const DATA = new TextEncoder().encode("a");
const RS256 = { name: "RSASSA-PKCS1-v1_5", hash: "SHA-256" };
const ES256 = { name: "ECDSA", namedCurve: "P-256", hash: "SHA-256" };

const der = (kind) => Buffer.from(keys[kind], "base64");
const privateKey = (kind) => node.createPrivateKey({ key: der(kind), format: "der", type: "pkcs8" });
const publicKey = (kind) => node.createPublicKey(privateKey(kind));
const pem = (kind) => privateKey(kind).export({ type: "pkcs8", format: "pem" });
const sorted = (object) => Object.entries(object).sort(([left], [right]) => (left < right ? -1 : 1));
const publicJwk = (kind) => publicKey(kind).export({ format: "jwk" });
const jwks = () => createLocalJWKSet({ keys: KINDS.map((kid) => ({ ...publicJwk(kid), kid })) });

/** Changes the first character of a token's signature. */
const forge = (token) => token.replace(/\.(.)([^.]*)$/, (_, first, rest) => `.${first === "A" ? "B" : "A"}${rest}`);

const joseCases = Object.entries(tokens).map(([alg, token]) => [
  `jose ${alg}`,
  async () => {
    const { payload, protectedHeader } = await jwtVerify(token, jwks());
    const key = await importPKCS8(pem(protectedHeader.kid), alg);
    const own = await new SignJWT(payload).setProtectedHeader(protectedHeader).sign(key);
    const forged = await jwtVerify(forge(token), jwks()).catch((error) => error.code);
    return [payload, forged, (await jwtVerify(own, jwks())).payload, /^(RS|Ed)/.test(alg) && own === token];
  },
]);

const formatCases = KINDS.map((kind) => [
  `formats of ${kind}`,
  () => {
    const key = privateKey(kind);
    const exported = (key, ...types) => types.map((type) => attempt(() => key.export({ type, format: "pem" })));
    const own = { rsa: "pkcs1", ec: "sec1", ed25519: "pkcs8" }[key.asymmetricKeyType];
    const jwk = key.export({ format: "jwk" });
    return [
      [key.type, key.asymmetricKeyDetails, sorted(jwk), sorted(publicJwk(kind))],
      [exported(key, own, "spki"), exported(publicKey(kind), "spki", "pkcs8")],
      exported(node.createPrivateKey({ key: jwk, format: "jwk" }), own),
      exported(node.createPublicKey(key.export({ type: own, format: "pem" })), "spki"),
    ];
  },
]);

export default {
  ...Object.fromEntries([...joseCases, ...formatCases]),
  certificates: async () => [
    (await jwtVerify(tokens.RS256, await importX509(certificate, "RS256"))).payload,
    jwt.verify(tokens.RS256, certificate),
  ],
  jsonwebtoken: () => [
    jwt.sign({ iat: 1 }, pem("RSA"), { algorithm: "RS512" }),
    jwt.verify(tokens.ES256, publicKey("P-256")),
    jwt.verify(jwt.sign({ iat: 1 }, pem("P-521"), { algorithm: "ES512" }), publicKey("P-521")),
    jwt.verify(tokens.PS384, publicKey("RSA"), { algorithms: ["PS384"] }),
    attempt(() => jwt.verify(forge(tokens.RS256), publicKey("RSA"))),
    attempt(() => jwt.verify(jwt.sign({}, certificate), certificate, { algorithms: ["HS256"] })),
  ],
  "node:crypto": () => {
    const pss = { key: privateKey("RSA"), padding: node.constants.RSA_PKCS1_PSS_PADDING };
    const verifyDer = (text) => node.createVerify("SHA256").update(text).verify(pem("P-256"), derSignature, "base64");
    const pair = node.generateKeyPairSync("ec", { namedCurve: "secp384r1" });
    return [
      node.createSign("RSA-SHA1").update("a").update("62", "hex").sign(pem("RSA"), "base64"),
      node.sign(null, DATA, privateKey("Ed25519")),
      ["a", "b"].map(verifyDer),
      [undefined, 222, 32].map((saltLength) => node.verify("sha256", DATA, { ...pss, saltLength }, node.sign("sha256", DATA, pss))),
      node.verify("sha1", DATA, pair.publicKey, node.sign("sha1", DATA, pair.privateKey)),
      [publicKey("RSA"), "secret"].map((key) => attempt(() => node.sign("sha256", DATA, key)).startsWith("throws")),
    ];
  },
  "generated keys": async () => {
    const results = [];
    for (const alg of ["ES256", "ES512", "EdDSA"]) {
      const { privateKey, publicKey } = await generateKeyPair(alg);
      const token = await new SignJWT({ alg }).setProtectedHeader({ alg }).sign(privateKey);
      results.push((await jwtVerify(token, await exportJWK(publicKey))).payload, privateKey.algorithm, publicKey.usages);
    }
    return results;
  },
  refusals: async () => {
    const jwk = publicJwk("P-256");
    const importJwk = (changes, usage = "verify") => subtle.importKey("jwk", { ...jwk, ...changes }, ES256, true, [usage]);
    const key = await importJwk();
    const attempts = [
      importJwk({ y: jwk.x }),
      importJwk({ crv: "P-384" }),
      importJwk({ use: "enc" }),
      importJwk({ alg: "ES384" }),
      importJwk({}, "sign"),
      subtle.importKey("pkcs8", der("P-256"), RS256, true, ["sign"]),
      subtle.importKey("spki", der("RSA"), RS256, true, ["verify"]),
      subtle.sign(ES256, key, DATA),
      subtle.verify(RS256, key, DATA, DATA),
      subtle.verify(ES256, key, new Uint8Array(64), DATA),
      subtle.verify(ES256, key, DATA, DATA),
      subtle.exportKey("pkcs8", key),
      subtle.exportKey("raw", key),
    ];
    return Promise.all(attempts.map(settled));
  },
};
