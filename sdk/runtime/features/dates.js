// Makes `Date.parse` and `new Date(text)` read what Node.js reads.
//
// The language specifies only a subset of ISO 8601. Beyond it, the engine rejects some formats that APIs use, and reads
// others differently. These are the rules of V8, with UTC as the local time zone.

import { install } from "../install.js";

const parseStandard = Date.parse;

/** Both engines agree on these. */
const COMMON = /^\d{4}-\d\d-(?:[01]\d|2[0-8])T[01]\d:\d\d:[0-5]\d(?:\.\d{3})?Z$/;
const ISO_DATE = /^(\d{4}|[+-]\d{6})(?!\d)(?:-(0[1-9]|1[0-2])(?!\d)(?:-(0[1-9]|[12]\d|3[01])(?!\d))?)?/;
const ISO_TIME = /^t(\d\d):(\d\d)(?::(\d\d)(?:\.(\d+))?)?(?:z|([+-])([01]\d|2[0-3]):?([0-5]\d))?$/;
/** A number, a word, white space, a comment or any other character. */
const TOKEN = /\d+|[^\0-@\s]+|\s+|\([^)]*\)?|[^]/g;

const MONTHS = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const ZONES = { z: 0, ut: 0, utc: 0, gmt: 0, edt: -4, est: -5, cdt: -5, cst: -6, mdt: -6, mst: -7, pdt: -7, pst: -8 };

const isNumber = (token = "") => token[0] >= "0" && token[0] <= "9";
const isSign = (token) => token === "+" || token === "-";
const isDay = (number) => number >= 1 && number <= 31;
const toMillis = (fraction = "") => Number(fraction.padEnd(3, "0").slice(0, 3));

function toTime([year, month, day], [hour = 0, minute = 0, second = 0, millis = 0], offsetMinutes) {
  const isTime =
    hour < 24 ? minute < 60 && second < 60 && millis < 1000 : hour === 24 && minute + second + millis === 0;
  if (!isTime || month < 1 || month > 12 || !isDay(day)) return NaN;
  const midnight = new Date(0).setUTCFullYear(year, month - 1, day);
  return new Date(midnight + ((hour * 60 + minute - offsetMinutes) * 60 + second) * 1000 + millis).getTime();
}

function parse(value) {
  if (COMMON.test(value)) return parseStandard(value);
  const text = `${value}`.toLowerCase();
  const [prefix = "", ...fields] = ISO_DATE.exec(text) ?? [];
  const date = fields.filter(Boolean).map(Number);
  const rest = text.slice(prefix.length);
  if (!prefix || !/^(?:$|t(?![a-z]))/.test(rest)) return parseLegacy(rest.replace(/^-/, prefix ? "" : "-"), date);
  const time = rest ? ISO_TIME.exec(rest) : [];
  if (!time || fields[0] === "-000000") return NaN;
  const [, hour = 0, minute = 0, second = 0, fraction, sign, offsetHours, offsetMinutes] = time;
  const offset = sign ? Number(`${sign}1`) * (offsetHours * 60 + Number(offsetMinutes)) : 0;
  return toTime([date[0], date[1] ?? 1, date[2] ?? 1], [hour, minute, second, toMillis(fraction)].map(Number), offset);
}

/** Assigns each number to the time, the zone or the date. `date` has the numbers that have already been read. */
function parseLegacy(text, date) {
  const tokens = text.match(TOKEN) ?? [];
  const skip = (token) => tokens[0] === token && tokens.shift();
  const time = [];
  // Whether a number can be the next field of the time: its minutes, seconds or milliseconds.
  const continuesTime = (number) => number < [0, 60, 60, 1000][time.length];
  const finishTime = (number) => time.push(number, ...Array(3 - time.length).fill(0));
  let hasNumber = date.length > 0;
  let month, meridiem, zone;

  while (tokens.length > 0) {
    const token = tokens.shift();
    if (isNumber(token)) {
      const number = Number(token);
      hasNumber = true;
      if (skip(":")) {
        if (time.push(number) > 4) return NaN;
        if (skip(":") && time.push(0) > 2) return NaN;
        skip(".");
      } else if (skip(".") && continuesTime(number)) {
        if (time.push(number) > 3 || !isNumber(tokens[0])) return NaN;
        finishTime(toMillis(tokens.shift()));
      } else if (zone && zone.minutes === undefined && number < 60) {
        zone.minutes = number;
      } else if (continuesTime(number)) {
        finishTime(number);
        if (!/^(?:\s+|z|[+-])?$/.test(tokens[0] ?? "")) return NaN;
      } else {
        if (date.push(number) > 3) return NaN;
        skip("-");
      }
    } else if ((token === "am" || token === "pm") && time.length > 0) {
      meridiem = token;
    } else if (MONTHS.includes(token.slice(0, 3))) {
      month = MONTHS.indexOf(token.slice(0, 3)) + 1;
      skip("-");
    } else if (Object.hasOwn(ZONES, token) && hasNumber) {
      zone = { sign: 1, hours: ZONES[token], minutes: 0 };
    } else if (/^[^\0-@\s]/.test(token)) {
      // Unknown words, such as weekdays, may only precede the date.
      if (hasNumber || isNumber(tokens[0])) return NaN;
    } else if (isSign(token) && (time.length > 0 || (zone?.hours === 0 && zone.minutes === 0))) {
      const digits = isNumber(tokens[0]) ? tokens.shift() : "";
      hasNumber = true;
      zone = { sign: Number(`${token}1`), hours: Number(digits) };
      if (tokens[0] === ":") continue;
      if (digits.length === 0 || digits.length > 4) return NaN;
      Object.assign(
        zone,
        digits.length > 2 ? { hours: Math.floor(digits / 100), minutes: digits % 100 } : { minutes: 0 },
      );
    } else if ((isSign(token) || token === ")") && hasNumber) {
      return NaN;
    }
  }

  if (date.length === 0 || (meridiem && time[0] > 12)) return NaN;
  if (meridiem) time[0] = (time[0] % 12) + (meridiem === "pm" ? 12 : 0);
  return toTime(orderDate(date, month), time, zone ? zone.sign * (zone.hours * 60 + (zone.minutes ?? 0)) : 0);
}

/** Returns the year, month and day. The year comes first only if the first number cannot be a day. */
function orderDate([first, second = 1, third = 1], month) {
  const withName = isDay(first) ? [second, month, first] : [first, month, second];
  const withoutName = isDay(first) ? [third, first, second] : [first, second, third];
  const date = month ? withName : withoutName;
  if (date[0] >= 0 && date[0] < 100) date[0] += date[0] < 50 ? 2000 : 1900;
  return date;
}

install({ parse }, Date);

// The engine leaves out the name of the time zone.
for (const name of ["toString", "toTimeString"]) {
  const format = Date.prototype[name];
  function withZone() {
    return format.call(this).replace(/GMT\+0000$/, "$& (Coordinated Universal Time)");
  }
  install({ [name]: withZone }, Date.prototype);
}
