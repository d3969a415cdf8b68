import { nanoid } from "nanoid";
import { decodeTime, monotonicFactory, ulid } from "ulid";
import * as uuid from "uuid";

/** Returns the number of distinct results of 50 calls, and whether they all match. */
function sample(create, pattern) {
  const ids = Array.from({ length: 50 }, () => create());
  return [new Set(ids).size, ids.every((id) => pattern.test(id))];
}

export default {
  uuid: () => [
    [uuid.v1, uuid.v4, uuid.v7].map((create) => sample(create, { test: uuid.validate })),
    uuid.v3("é", uuid.v3.URL),
    uuid.v5("example.com", uuid.v5.DNS),
  ],
  nanoid: () => sample(nanoid, /^[\w-]{21}$/),
  ulid: () => [sample(monotonicFactory(), /^[\dA-Z]{26}$/), decodeTime(ulid(1782945000000))],
  // These two seed themselves while they load, so a static import would defer the whole corpus's top-level code.
  cuid2: async () => {
    const { createId, isCuid } = await import("@paralleldrive/cuid2");
    return [isCuid(createId()), createId() === createId()];
  },
  bson: async () => {
    const { BSON, Long, ObjectId } = await import("bson");
    return [
      sample(() => `${new ObjectId()}`, /^[\da-f]{24}$/),
      BSON.serialize({ a: "é", b: Long.fromString("9007199254740993") }),
    ];
  },
};
