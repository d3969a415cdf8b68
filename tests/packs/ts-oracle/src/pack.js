// Runs the cases of the subject that the event's body names.
import { connector } from "forebay-sdk";

import { runCases } from "./run.js";

export default connector({ run: (ctx) => runCases(ctx.event.text()) });
