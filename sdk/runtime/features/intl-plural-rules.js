import { install } from "../install.js";
import { PluralRules } from "../intl/plural-rules.js";

install({ PluralRules }, Intl);
