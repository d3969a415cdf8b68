// The optional parts of the runtime, and the names that select them.
//
// A feature is the module `features/NAME.js`, which installs its globals when it is imported. It is bundled if the
// pack's code, one of its packages or another selected feature mentions one of its names. The SDK and the rest of the
// runtime select nothing. Features are evaluated in this order, after `globals.js` and before the pack's modules.
//
// - `URL` is a global, and `Date.prototype.toLocaleString` a property that is selected by its last part. If the feature
//   is not bundled, reading either one throws, even with `typeof`.
// - `.form` only selects the feature, for example because the SDK's method of that name needs it.
//
// The build cannot see a name that is computed at run time. If a missing feature were merely `undefined`, a package
// would silently fall back to other code.

export const FEATURES = {
  // Differences between the engine and Node.js.
  dates: [".Date"],
  "regexp-statics": [".$1", ".$2", ".$3", ".lastMatch", ".lastParen", ".leftContext", ".rightContext"],
  sort: [".sort", ".toSorted"],
  "weak-ref": [".WeakRef"],

  // Text and data.
  encoding: ["TextDecoder", "TextEncoder"],
  url: ["URL", "URLSearchParams"],
  clone: ["structuredClone"],
  crypto: ["crypto", "Crypto", "CryptoKey", "SubtleCrypto"],
  navigator: ["navigator"],

  // Events and streams.
  events: ["CustomEvent", "Event", "EventTarget"],
  streams: [
    "ByteLengthQueuingStrategy",
    "CountQueuingStrategy",
    "ReadableByteStreamController",
    "ReadableStream",
    "ReadableStreamBYOBReader",
    "ReadableStreamDefaultController",
    "ReadableStreamDefaultReader",
    "TransformStream",
    "WritableStream",
    "WritableStreamDefaultWriter",
  ],
  "text-streams": ["TextDecoderStream", "TextEncoderStream"],
  compression: ["CompressionStream", "DecompressionStream"],

  // Steps and timers.
  records: [".records", ".tenantRecords"],
  timers: ["setTimeout", "setInterval", "setImmediate", "clearTimeout", "clearInterval", "clearImmediate"],
  abort: ["AbortController", "AbortSignal"],
  blob: ["Blob", "File", "FormData", ".blob"],
  fetch: ["fetch", "Headers", "Response"],
  request: ["Request"],
  "body-stream": [".getReader", ".pipeThrough", ".pipeTo", ".tee"],
  "websocket-stub": ["WebSocket"],

  // Locales and time zones.
  intl: ["Intl"],
  "intl-canonical-locales": [".getCanonicalLocales"],
  "intl-collator": [".Collator"],
  "intl-date-time-format": [".DateTimeFormat"],
  "intl-display-names": [".DisplayNames"],
  "intl-list-format": [".ListFormat"],
  "intl-locale": [".Locale"],
  "intl-number-format": [".NumberFormat"],
  "intl-plural-rules": [".PluralRules"],
  "intl-relative-time-format": [".RelativeTimeFormat"],
  "intl-segmenter": [".Segmenter"],
  "intl-supported-values": [".supportedValuesOf"],
  "locale-case": ["String.prototype.toLocaleLowerCase", "String.prototype.toLocaleUpperCase"],
  "locale-compare": ["String.prototype.localeCompare"],
  "locale-date": ["Date.prototype.toLocaleDateString", "Date.prototype.toLocaleTimeString"],
  "locale-string": ["Array", "BigInt", "Date", "Number"].map((type) => `${type}.prototype.toLocaleString`),

  // Node.js.
  buffer: ["Buffer"],
  process: ["process"],
};
