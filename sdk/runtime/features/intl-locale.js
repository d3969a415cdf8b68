// Installs `Intl.Locale`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { Locale } from "../intl/locale.js";

install({ Locale }, Intl);
