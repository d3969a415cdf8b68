// Verifies *notifications*, the webhooks with which a host tells the application that a run or a connection has
// changed.
//
// They are signed as in Standard Webhooks (https://www.standardwebhooks.com). The application calls
// `forebay.notifications.verify` in its own request handler.

import type { components } from "./api.js";
import { VerificationError } from "./errors.js";
import { parseJson } from "./json.js";

/** How far a request's timestamp may be from our clock. It bounds the time for which a captured request works. */
const TOLERANCE_SECONDS = 5 * 60;

/** A change of a run or a connection. Its `type` determines the type of its `data`. */
export type Notification = components["schemas"]["Notification"] & {
  /** The ID of the change. If a notification arrives more than once, it has the same ID each time. */
  id: string;
};

/** The headers of a request, as `fetch` or Node.js has them. */
export type RequestHeaders = { get(name: string): string | null } | Record<string, string | string[] | undefined>;

/** The notifications that a host sends to the application. */
export class Notifications {
  readonly #keys: Uint8Array<ArrayBuffer>[];

  /** @internal */
  constructor(secrets: string | string[] = []) {
    this.#keys = [secrets].flat().map(decodeSecret);
  }

  /**
   * Checks that a request is signed with one of the secrets and is recent, and returns its notification.
   *
   * `body` must be exactly what was received. Ignore a `type` that you do not know, because later hosts may add some.
   *
   * @throws {VerificationError} If the check fails. Respond with `401`.
   */
  async verify(headers: RequestHeaders, body: string | Uint8Array | ArrayBuffer): Promise<Notification> {
    if (this.#keys.length === 0) throw new TypeError("set `notificationSecret` to verify notifications");
    const bytes = toBytes(body);
    const id = requireHeader(headers, "webhook-id");
    const timestamp = requireHeader(headers, "webhook-timestamp");
    const signatures = requireHeader(headers, "webhook-signature").split(" ");
    if (!/^\d+$/.test(timestamp) || Math.abs(Date.now() / 1_000 - Number(timestamp)) > TOLERANCE_SECONDS) {
      throw new VerificationError(`\`webhook-timestamp\` is not within ${TOLERANCE_SECONDS} seconds of this clock`);
    }

    const prefix = toBytes(`${id}.${timestamp}.`);
    const content = new Uint8Array(prefix.length + bytes.length);
    content.set(prefix);
    content.set(bytes, prefix.length);
    for (const key of this.#keys) {
      const expected = await sign(key, content);
      if (signatures.some((signature) => equalsInConstantTime(signature, expected))) return { ...parse(bytes), id };
    }
    throw new VerificationError("no signature matches: check the secret, and that the body is passed unchanged");
  }
}

function decodeSecret(secret: string): Uint8Array<ArrayBuffer> {
  const text = secret.trim().replace(/^whsec_/, "");
  if (!/^[A-Za-z0-9+/]{2,}={0,2}$/.test(text)) {
    throw new TypeError("`notificationSecret` must be base64, with or without the prefix `whsec_`");
  }
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

function toBytes(body: string | Uint8Array | ArrayBuffer): Uint8Array {
  if (typeof body === "string") return new TextEncoder().encode(body);
  if (ArrayBuffer.isView(body)) return body;
  if (body instanceof ArrayBuffer) return new Uint8Array(body);
  throw new TypeError("the signature covers the raw body: pass its text or bytes instead of parsed JSON");
}

function requireHeader(headers: RequestHeaders, name: string): string {
  const value =
    typeof headers.get === "function"
      ? headers.get(name)
      : Object.entries(headers).find(([key]) => key.toLowerCase() === name)?.[1];
  if (!value) throw new VerificationError(`the header \`${name}\` is missing`);
  return [value].flat().join(" ");
}

async function sign(secret: Uint8Array<ArrayBuffer>, content: Uint8Array<ArrayBuffer>): Promise<string> {
  const key = await crypto.subtle.importKey("raw", secret, { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  const digest = new Uint8Array(await crypto.subtle.sign("HMAC", key, content));
  return `v1,${btoa(String.fromCharCode(...digest))}`;
}

// `crypto.subtle.verify` would hash the body again for each signature, of which a forged request can have hundreds.
function equalsInConstantTime(actual: string, expected: string): boolean {
  let difference = actual.length ^ expected.length;
  for (let index = 0; index < expected.length; index++) {
    difference |= actual.charCodeAt(index) ^ expected.charCodeAt(index);
  }
  return difference === 0;
}

function parse(bytes: Uint8Array): components["schemas"]["Notification"] {
  const body = parseJson(new TextDecoder().decode(bytes));
  // Any other message to the same destination has a valid signature too.
  if (typeof body?.type !== "string") throw new VerificationError("the message is signed, but is not a notification");
  return body;
}
