// `toLocaleString`. The build cannot tell on which type it is called, so this provides it for all of them.

import { install } from "../install.js";
import { METHODS } from "../intl/date-time-format.js";
import { NumberFormat } from "../intl/number-format.js";
import { reusing } from "../intl/options.js";
import { dateMethod } from "./locale-date.js";

const formatter = reusing((locales, options) => new NumberFormat(locales, options));

for (const { prototype } of [Number, BigInt]) {
  function toLocaleString(locales = undefined, options = undefined) {
    return formatter(locales, options).format(prototype.valueOf.call(this));
  }
  install({ toLocaleString }, prototype);
}

for (const { prototype } of [Array, Object.getPrototypeOf(Uint8Array)]) {
  function toLocaleString(locales = undefined, options = undefined) {
    return Array.from(this, (item) => item?.toLocaleString(locales, options)).join();
  }
  install({ toLocaleString }, prototype);
}

install({ toLocaleString: dateMethod(METHODS.both) }, Date.prototype);
