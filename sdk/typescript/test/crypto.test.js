import assert from "node:assert/strict";
import { createHash, createHmac } from "node:crypto";
import { test } from "node:test";

const MIB = 1024 * 1024;
/** Of 20 MiB in which byte `n` is `n % 251`. The key of the HMAC is `key`. */
const SHA256 = "99254018a4506cae413a471f8b9d968a1ab1771565f3247b6e1c3f927e9a572f";
const HMAC = "45e5dae19c2e6960631c3babc62f3ca60767df3a71489968f89112a8c8ab0b68";

function content() {
  const bytes = new Uint8Array(20 * MIB);
  bytes.set(Array.from({ length: 251 }, (_, index) => index));
  for (let length = 251; length < bytes.length; length *= 2) bytes.copyWithin(length, 0, length);
  return bytes;
}

test("input of any size can be hashed, at once or in parts", async () => {
  const bytes = content();
  assert.equal(Buffer.from(await crypto.subtle.digest("SHA-256", bytes)).toString("hex"), SHA256);
  assert.equal(createHmac("sha256", "key").update(bytes).digest("hex"), HMAC);

  const hash = createHash("sha256").update(bytes.subarray(0, 7));
  hash.update(bytes.subarray(7, MIB)).update(bytes.subarray(MIB, MIB + 7));
  for (const branch of [hash.copy(), hash]) {
    for (let start = MIB + 7; start < bytes.length; start += 100_000) {
      branch.update(bytes.subarray(start, start + 100_000));
    }
    assert.equal(branch.digest("hex"), SHA256);
  }
});
