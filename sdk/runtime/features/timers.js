// Installs `setTimeout` and its relatives, if the pack mentions them. See ../features.js.

import { install } from "../install.js";
import { timerFunctions } from "../sdk/timers.js";

install(timerFunctions);
