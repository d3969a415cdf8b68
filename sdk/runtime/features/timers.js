import { install } from "../install.js";
import { timerFunctions } from "../sdk/timers.js";

install(timerFunctions);
