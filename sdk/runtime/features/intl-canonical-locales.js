import { install } from "../install.js";
import { canonicalNames } from "../intl/negotiation.js";

install({ getCanonicalLocales: canonicalNames }, Intl);
