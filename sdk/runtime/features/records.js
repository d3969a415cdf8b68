// Provides `ctx.records`, the pack's key-value store, if the pack mentions it. See ../features.js.

import { ambient } from "../sdk/ambient.js";
import { Records } from "../sdk/records.js";

ambient.Records = Records;
