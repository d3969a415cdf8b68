import { install } from "../install.js";
import { NumberFormat } from "../intl/number-format.js";
import { callable } from "../intl/options.js";

install({ NumberFormat: callable(NumberFormat) }, Intl);
