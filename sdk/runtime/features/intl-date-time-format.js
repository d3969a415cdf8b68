// Installs `Intl.DateTimeFormat`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { DateTimeFormat } from "../intl/date-time-format.js";
import { callable } from "../intl/options.js";

install({ DateTimeFormat: callable(DateTimeFormat) }, Intl);
