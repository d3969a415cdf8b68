// The workload as a Restate service, with a virtual object for each ordering key.
import * as restate from "@restatedev/restate-sdk";
import { countFlow, serveProgress } from "./flow.js";

// The other rows do not pay for loading the vendors' clients.
const { reportPush } = await import(process.env.USE_CLIENTS ? "./clients.js" : "./flow.js");

const repository = restate.object({
  name: "repository",
  handlers: {
    async push(ctx, push) {
      await reportPush(push, (step) => ctx.run("status", step), restate.RestatePromise.all);
      countFlow();
    },
  },
});

await restate.serve({ services: [repository], port: Number(process.env.PORT) });
serveProgress();
