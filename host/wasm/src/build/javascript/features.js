// The optional parts of the runtime, and the names that select them.
//
// A feature is the module `features/NAME.js`, which installs its globals when it is imported. It is bundled if the
// pack's code, one of its packages or another selected feature mentions one of its names. The SDK and the rest of the
// runtime select nothing. Features are evaluated in this order, after `globals.js` and before the pack's modules.
//
// - `URL` is a global, and `Date.prototype.toLocaleString` a property that is selected by its last part. If the feature
//   is not bundled, reading either one throws, even with `typeof`.
// - `.form` only selects the feature, for example because the SDK's method of that name needs it.

export const FEATURES = {
  // Text and data.

  // Events and streams.

  // Requests and timers.

  // Locales and time zones.

  // Node.js.
};
