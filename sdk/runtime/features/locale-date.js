// The methods of `Date` that format for a locale.

import { install } from "../install.js";
import { DateTimeFormat, METHODS } from "../intl/date-time-format.js";
import { reusing } from "../intl/options.js";

const { getTime } = Date.prototype;

export function dateMethod(method) {
  const formatter = reusing((locales, options) => new DateTimeFormat(locales, options, method));
  return function (locales = undefined, options = undefined) {
    const time = getTime.call(this);
    return Number.isNaN(time) ? "Invalid Date" : formatter(locales, options).format(time);
  };
}

install({ toLocaleDateString: dateMethod(METHODS.date), toLocaleTimeString: dateMethod(METHODS.time) }, Date.prototype);
