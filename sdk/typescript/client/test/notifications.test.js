import assert from "node:assert/strict";
import { test } from "node:test";

import { Forebay, VerificationError } from "forebay-sdk/client";
import { Webhook } from "standardwebhooks";

const SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
const OTHER_SECRET = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
const NOTIFICATION = { type: "forebay.run.failed", timestamp: "2027-01-01T00:00:00.000Z", data: { cause: "ü" } };
const BODY = JSON.stringify(NOTIFICATION);

/** Returns the headers of a request that the reference implementation has signed. */
function signed({ secrets = [SECRET], body = BODY, ageSeconds = 0 } = {}) {
  const seconds = Math.floor(Date.now() / 1_000) - ageSeconds;
  const signatures = secrets.map((secret) => new Webhook(secret).sign("msg_1", new Date(seconds * 1_000), body));
  return { "webhook-id": "msg_1", "webhook-timestamp": String(seconds), "webhook-signature": signatures.join(" ") };
}

function verify(headers, body = BODY, notificationSecret = SECRET) {
  return new Forebay({ url: "http://host", notificationSecret }).notifications.verify(headers, body);
}

test("a signed notification is returned with its ID, from any form of headers and body", async () => {
  const lists = Object.fromEntries(Object.entries(signed()).map(([name, value]) => [name.toUpperCase(), [value]]));
  for (const headers of [signed(), new Headers(signed()), lists]) {
    for (const body of [BODY, Buffer.from(BODY), new TextEncoder().encode(BODY).buffer]) {
      assert.deepEqual(await verify(headers, body), { ...NOTIFICATION, id: "msg_1" });
    }
  }
});

test("either side can have two secrets during a rotation", async () => {
  await verify(signed({ secrets: [OTHER_SECRET, SECRET] }));
  await verify(signed(), BODY, [OTHER_SECRET, `${SECRET.slice("whsec_".length)}\n`]);
});

test("a forged or changed request is refused", async () => {
  const headers = signed();
  const signature = headers["webhook-signature"];
  await assert.rejects(verify(headers, `${BODY} `), VerificationError);
  await assert.rejects(verify(signed({ secrets: [OTHER_SECRET] })), VerificationError);
  for (const change of [
    { "webhook-id": "msg_2" },
    { "webhook-id": undefined },
    { "webhook-timestamp": String(headers["webhook-timestamp"] - 1) },
    { "webhook-timestamp": "soon" },
    { "webhook-signature": undefined },
    { "webhook-signature": " " },
    { "webhook-signature": "v1," },
    { "webhook-signature": signature.slice(0, -1) },
    { "webhook-signature": `${signature}A` },
    { "webhook-signature": signature.replace("v1,", "v2,") },
  ]) {
    await assert.rejects(verify({ ...headers, ...change }), VerificationError, JSON.stringify(change));
  }
});

test("a request is accepted within five minutes of its timestamp", async (t) => {
  t.mock.method(Date, "now", () => 1_800_000_000_000);
  for (const ageSeconds of [300, -300]) await verify(signed({ ageSeconds }));
  for (const ageSeconds of [301, -301]) await assert.rejects(verify(signed({ ageSeconds })), VerificationError);
});

test("another signed message is not a notification", async () => {
  for (const body of ["text", "null", '{"order":1}']) {
    await assert.rejects(verify(signed({ body }), body), VerificationError);
  }
});

test("the application's own mistakes are not reported as forgeries", async () => {
  await assert.rejects(verify(signed(), NOTIFICATION), { name: "TypeError", message: /raw body/ });
  await assert.rejects(verify(signed(), BODY, []), { name: "TypeError", message: /notificationSecret/ });
});
