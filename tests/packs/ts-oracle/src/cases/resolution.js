// Packages that work only if the build picks the right files. Some draw random numbers as they load.
import { createPrivateKey } from "node:crypto";

import fixtures from "./keys.json" with { type: "json" };

const XML = '<?xml version="1.0"?><List><Key n="1">é😀 &amp;</Key><Key>b</Key></List>';

export default {
  "@aws-sdk/xml-builder": async () => (await import("@aws-sdk/xml-builder")).parseXML(XML),
  "@azure/core-xml": async () => (await import("@azure/core-xml")).parseXML(XML),
  "universal-github-app-jwt": async () => {
    const { default: sign } = await import("universal-github-app-jwt");
    const key = createPrivateKey({ key: Buffer.from(fixtures.keys.RSA, "base64"), format: "der", type: "pkcs8" });
    return sign({ id: 1, privateKey: key.export({ type: "pkcs1", format: "pem" }), now: 1000 });
  },
  superagent: async () => {
    const { default: superagent } = await import("superagent");
    return [Object.keys(superagent.protocols), superagent.agent().get("https://a.test") instanceof superagent.Request];
  },
  "a build for edge runtimes": async () => {
    const { PostHog } = await import("posthog-node");
    return new PostHog("key", { disabled: true }).getLibraryVersion();
  },
  "a module that is newer than Node.js": async () => {
    const { runtimeFeatures } = await import("undici/lib/util/runtime-features.js");
    return runtimeFeatures.has("crypto");
  },
  "core-js": async () => {
    const [map, race] = [Map, Promise.race];
    await import("core-js/modules/es.map.constructor.js");
    await import("core-js/modules/es.promise.race.js");
    return [Map === map, Promise.race === race];
  },
};
