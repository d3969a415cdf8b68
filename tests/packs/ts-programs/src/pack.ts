import { connector } from "forebay-sdk";

import { execute } from "./execute.js";

export default connector({ flows: { execute: (ctx) => execute(ctx.event.json()) } });
