// The types and values that compare.js combines.

/** The type of each column, and for the MySQL family the one that its statement declares. */
export const COLUMNS = {
  postgres: {
    text: ["text"],
    short: ["varchar(8)"],
    int: ["int"],
    bigint: ["bigint"],
    decimal: ["numeric"],
    money: ["numeric(12, 2)"],
    double: ["float8"],
    boolean: ["boolean"],
    date: ["date"],
    timestamp: ["timestamp"],
    instant: ["timestamptz"],
    seconds: ["timestamptz(0)"],
    time: ["time"],
    bytes: ["bytea"],
    json: ["jsonb"],
    uuid: ["uuid"],
    enum: ["mood"],
    interval: ["interval"],
    inet: ["inet"],
    domain: ["positive"],
    ints: ["bigint[]"],
    texts: ["text[]"],
    instants: ["timestamptz[]"],
    blobs: ["bytea[]"],
    documents: ["jsonb[]"],
  },
  mysql: {
    text: ["text", "text"],
    short: ["varchar(8)", "text"],
    int: ["int", "integer"],
    bigint: ["bigint", "integer"],
    decimal: ["decimal(60, 30)", "decimal"],
    money: ["decimal(12, 2)", "decimal"],
    double: ["double", "float"],
    boolean: ["boolean", "boolean"],
    date: ["date", "date"],
    timestamp: ["datetime(6)", "timestamp"],
    instant: ["timestamp(6) NULL", "timestamp"],
    seconds: ["datetime", "timestamp"],
    time: ["time(6)", "timestamp"],
    bytes: ["blob", "bytes"],
    json: ["json", "json"],
    uuid: ["char(36)", "uuid"],
    enum: ["enum('happy', '42', '0')", "text"],
  },
};

/** The columns into which the driver writes something for values that make no sense there. A flow may refuse those. */
export const CONVERTS_ANYTHING = {
  postgres: ["bytes", "blobs"],
  mysql: Object.keys(COLUMNS.mysql).filter((name) => name !== "text"),
};

/** A date in a text is in RFC 3339. */
const date = (text, rules) => [`new Date('${text}')`, { differs: { text }, ...rules }];
/** node-postgres writes an array into a text in PostgreSQL's syntax. */
const array = (source, rules) => [source, { ...rules, postgres: { refused: "text short" } }];

/**
 * Expressions, each with its rules. Unless a rule says otherwise, a flow stores exactly what the driver stores, and
 * refuses what that refuses.
 *
 * - `stored`: the columns that must take it, whether or not the driver can write it.
 * - `refused`: the columns that must refuse it, even if the driver writes something.
 * - `differs`: what a column must hold instead of the driver's value, or a list of the servers' spellings of that.
 * - `postgres` and `mysql`: further rules for that family.
 */
export const VALUES = [
  ["undefined", { stored: "text int json timestamp ints" }],
  ["null", { stored: "json" }],
  ["true", { stored: "boolean text", differs: { json: "true" }, mysql: { stored: "int" } }],
  ["false", { differs: { json: "false" }, mysql: { stored: "enum" } }],
  ["0", { stored: "boolean", mysql: { stored: "enum" } }],
  ["1", {}],
  ["42", { stored: "text int decimal double interval domain enum" }],
  ["-1", { refused: "domain" }],
  ["1.5", { refused: "int" }],
  [
    "0.0000006",
    { stored: "decimal double money", differs: { text: "6e-7", short: "6e-7", json: ["6e-7", "0.0000006"] } },
  ],
  ["0.1 + 0.2 - 0.3", { stored: "money" }],
  [
    "1e21",
    { stored: "decimal double", mysql: { differs: { text: "1e+21", short: "1e+21", json: ["1e21", "1e+21"] } } },
  ],
  ["1701011201", { refused: "date timestamp instant seconds" }],
  ["2 ** 31", { stored: "bigint", refused: "int" }],
  ["2 ** 53", { stored: "double", refused: "bigint decimal text json domain" }],
  ["2n ** 53n + 1n", { stored: "bigint decimal text", refused: "double" }],
  ["2n ** 63n", { refused: "bigint" }],
  ["NaN", { refused: "int json", differs: { text: "NaN", short: "NaN" }, postgres: { stored: "double decimal" } }],
  [
    "-Infinity",
    { refused: "date timestamp instant seconds", differs: { text: "-Infinity" }, postgres: { stored: "double" } },
  ],
  ["''", { stored: "text", refused: "int date" }],
  ["'secret'", { stored: "text", refused: "int decimal uuid enum instant inet", differs: { json: '"secret"' } }],
  ["'secret and too long'", { refused: "short" }],
  ["'happy'", { stored: "enum" }],
  ["'42'", { stored: "int double enum", refused: "json" }],
  ["' +42 '", { stored: "int decimal double" }],
  ["'007'", { refused: "int bigint domain" }],
  ["'12.50'", { stored: "money double", refused: "json" }],
  ["'1.5E-3'", { stored: "decimal double", refused: "json" }],
  ["'123456789012345678901234567.123456789012345678901234567'", { stored: "decimal", refused: "json" }],
  ["'yes'", { stored: "boolean" }],
  ["'😀😀'.slice(0, 3)", { stored: "text" }],
  ["'secret\\0'", { postgres: { refused: "text json" } }],
  ["'0B7C1D52-6E0F-4A39-8C11-5D2F9E7AB304'", { differs: { uuid: "0b7c1d52-6e0f-4a39-8c11-5d2f9e7ab304" } }],
  ["'192.168.0.1/24'", { stored: "inet" }],
  ["'P1DT2H'", { stored: "interval" }],
  ["'12:34:56.789'", { postgres: { stored: "time" } }],
  ["'2026-07-01'", { stored: "date timestamp instant", mysql: { stored: "time" } }],
  ["'2026-02-30'", { refused: "date instant" }],
  ["'2026-07-01T12:00:00'", { stored: "timestamp instant", mysql: { stored: "time" } }],
  ["'2026-07-01 12:00:00.6'", { stored: "seconds" }],
  ["'2026-07-01T12:00:00.1234567Z'", { stored: "date timestamp instant seconds", mysql: { stored: "time" } }],
  [
    "'2026-07-01T23:00:00-05:00'",
    {
      stored: "instant seconds",
      differs: { date: "2026-07-01", timestamp: ["2026-07-02 04:00:00", "2026-07-02 04:00:00.000000"] },
      mysql: { stored: "time" },
    },
  ],
  ["'2016-12-31T23:59:60Z'", { refused: "date timestamp instant seconds" }],
  ["'Wed, 01 Jul 2026 12:00:00 GMT'", { postgres: { stored: "timestamp instant" } }],
  ["'Wed, 01 Jul 2026 12:00:00 +0200'", { refused: "timestamp", postgres: { stored: "instant" } }],
  // This happens to be base64.
  ["'infinity'", { differs: { bytes: "\\x8a77e29e2b72" }, refused: "decimal double", postgres: { stored: "date" } }],
  date("2026-07-01T23:59:58.999Z", { stored: "date timestamp instant seconds", mysql: { stored: "time" } }),
  date("1969-12-31T23:59:59.001Z", { stored: "timestamp" }),
  date("9999-12-31T23:59:59.000Z", { stored: "date timestamp" }),
  date("-000043-03-15T12:00:00.000Z", { postgres: { stored: "date instant" } }),
  date("+275760-09-13T00:00:00.000Z", { postgres: { stored: "date instant" } }),
  ["new Date(NaN)", { refused: "instant text json" }],
  ["Buffer.from('héllo')", { stored: "bytes text", refused: "json" }],
  ["Uint8Array.of(7, 0, 255, 92).subarray(1)", { stored: "bytes", refused: "text" }],
  ["{ a: 1, b: undefined, c: [undefined, new Date(0)] }", { stored: "json text" }],
  [
    "{ cut: '😀'.slice(0, 1) }",
    { differs: { text: '{"cut":"\ufffd"}', json: ['{"cut":"\ufffd"}', '{"cut": "\ufffd"}'] } },
  ],
  ["{ secret: NaN }", { refused: "json text" }],
  ["new Map([[1, 'secret']])", { refused: "json text short ints texts instants documents" }],
  ["JSON.stringify({ a: 1 })", { stored: "text", refused: "json" }],
  ["'{1,2}'", { stored: "ints" }],
  array("[]", { stored: "ints", differs: { json: "[]", bytes: "\\x" } }),
  array("[1, undefined, '3', 2n ** 60n]", { stored: "ints texts", refused: "documents", mysql: { stored: "text" } }),
  array("[[1, 2], [3, 4]]", {
    stored: "ints json",
    differs: { documents: '{"[1, 2]","[3, 4]"}', blobs: String.raw`{"\\x0102","\\x0304"}` },
  }),
  array("['a\"b', 'c\\\\', 'NULL', '{,}', '']", { stored: "texts documents" }),
  array("[new Date(0)]", {
    stored: "instants documents",
    refused: "date timestamp instant seconds",
    differs: { texts: "{1970-01-01T00:00:00.000Z}" },
  }),
  array("[Buffer.from('a')]", { stored: "blobs", refused: "json text", differs: { texts: "{a}" } }),
  array("[{ a: 1 }]", { stored: "documents json" }),
];
