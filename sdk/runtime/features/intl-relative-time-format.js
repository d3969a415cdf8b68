// Installs `Intl.RelativeTimeFormat`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { RelativeTimeFormat } from "../intl/relative-time-format.js";

install({ RelativeTimeFormat }, Intl);
