// The flows of the deploy drill, with this directory's version of `stripe`.

import Stripe from "stripe";
import { drill } from "./flows.js";

export default drill(new Stripe("placeholder").refunds);
