// Installs `Intl.PluralRules`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { PluralRules } from "../intl/plural-rules.js";

install({ PluralRules }, Intl);
