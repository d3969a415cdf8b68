// The `Intl` namespace. Each of its members is a feature of its own.

import { install, omit } from "../install.js";

const MEMBERS = `Collator DateTimeFormat DisplayNames ListFormat Locale NumberFormat PluralRules RelativeTimeFormat
  Segmenter getCanonicalLocales supportedValuesOf`;

install({ Intl: Object.defineProperty({}, Symbol.toStringTag, { value: "Intl", configurable: true }) });
omit(MEMBERS.replace(/(\w+)\s*/g, "Intl.$1,"));
