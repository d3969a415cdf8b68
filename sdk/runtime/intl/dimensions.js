// The options of `Intl` by which its data is indexed, each with its possible values.
//
// The build (extract/) stores one result for each combination, as a tree with one level for each option, or
// *dimension*. The formatters walk that tree in the pack (see store.js), so both must agree on these lists.

export const WIDTHS = ["long", "short", "narrow"];

const NAME = [undefined, ...WIDTHS];
const NUMBER = [undefined, "numeric", "2-digit"];
const STYLE = [undefined, "full", "long", "medium", "short"];
const CYCLE = ["h11", "h12", "h23", "h24"];

export const DATE = { weekday: NAME, era: NAME, year: NUMBER, month: [...NUMBER, ...WIDTHS], day: NUMBER };
export const TIME = {
  weekday: NAME,
  dayPeriod: NAME,
  // Fewer digits have the same pattern.
  fractionalSecondDigits: [undefined, 3],
  timeZoneName: [undefined, "short", "long", "shortOffset", "longOffset"],
  hourCycle: CYCLE,
  hour: NUMBER,
  minute: NUMBER,
  second: NUMBER,
};
/** The options that decide which text joins a date and a time. */
export const JOINER = { weekday: NAME, month: DATE.month };
export const STYLES = { dateStyle: STYLE, timeStyle: STYLE, hourCycle: CYCLE };

const SHOWN = ["numeric", "2-digit"];

/** The common combinations of options for date ranges. All of them would take too long to extract. */
export const RANGES = [
  STYLES,
  { weekday: NAME, year: NUMBER, month: DATE.month, day: NUMBER },
  { hour: SHOWN, minute: NUMBER, second: NUMBER, timeZoneName: [undefined, "short"], hourCycle: CYCLE },
  {
    weekday: [undefined, "short", "long"],
    year: [undefined, "numeric"],
    month: ["numeric", "short", "long"],
    day: ["numeric"],
    hour: SHOWN,
    minute: SHOWN,
    hourCycle: ["h12", "h23"],
  },
];

/** Whether a field of the time lacks the one that gives it meaning. ICU has no real patterns for those. */
export function hasGap({ dayPeriod, hour, minute, second, fractionalSecondDigits }) {
  if (fractionalSecondDigits && (!second || !minute || dayPeriod)) return true;
  return Boolean(hour ? second && !minute : dayPeriod && (minute || second));
}

export const COMPACT = { compactDisplay: ["short", "long"] };
export const CURRENCY = { currencyDisplay: ["symbol", "narrowSymbol", "code", "name"] };
export const CURRENCY_SIGN = { currencySign: ["standard", "accounting"] };
export const UNIT = { unitDisplay: WIDTHS };
export const LIST = { type: ["conjunction", "disjunction", "unit"], style: WIDTHS };
export const RELATIVE_TIME = {
  style: WIDTHS,
  unit: ["year", "quarter", "month", "week", "day", "hour", "minute", "second"],
};
export const DISPLAY_NAMES = {
  type: ["language", "region", "script", "currency", "calendar", "dateTimeField"],
  style: WIDTHS,
  languageDisplay: ["dialect", "standard"],
};
