import { install } from "../install.js";
import { Locale } from "../intl/locale.js";

install({ Locale }, Intl);
