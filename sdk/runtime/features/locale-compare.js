// Installs `String.prototype.localeCompare`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { Collator } from "../intl/collator.js";
import { reusing } from "../intl/options.js";

const comparator = reusing((locales, options) => new Collator(locales, options).compare);

function localeCompare(other, locales = undefined, options = undefined) {
  if (this === undefined || this === null) throw new TypeError("localeCompare was called on null or undefined");
  return comparator(locales, options)(this, other);
}

install({ localeCompare }, String.prototype);
