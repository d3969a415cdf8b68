import { connector } from "forebay-sdk";

import { execute } from "./execute.js";
import { store } from "./store.js";

export default connector({ flows: { execute: (ctx) => execute(ctx.event.json()), store } });
