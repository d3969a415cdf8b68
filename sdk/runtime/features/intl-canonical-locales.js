// Installs `Intl.getCanonicalLocales`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { canonicalNames } from "../intl/negotiation.js";

install({ getCanonicalLocales: canonicalNames }, Intl);
