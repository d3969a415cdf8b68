import { ambient } from "../sdk/ambient.js";
import { Records } from "../sdk/records.js";

ambient.Records = Records;
