// Installs `Intl.NumberFormat`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { NumberFormat } from "../intl/number-format.js";
import { callable } from "../intl/options.js";

install({ NumberFormat: callable(NumberFormat) }, Intl);
