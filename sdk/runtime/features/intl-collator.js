// Installs `Intl.Collator`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { Collator } from "../intl/collator.js";
import { callable } from "../intl/options.js";

install({ Collator: callable(Collator) }, Intl);
