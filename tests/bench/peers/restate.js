// The workload as a Restate service, with a virtual object for each ordering key.
import * as restate from "@restatedev/restate-sdk";
import { reportPush, serveProgress } from "./flow.js";

// The SDK uses this function, which Node.js 20 lacks.
Promise.withResolvers ??= () => {
  const result = {};
  result.promise = new Promise((resolve, reject) => {
    result.resolve = resolve;
    result.reject = reject;
  });
  return result;
};

const repository = restate.object({
  name: "repository",
  handlers: {
    push: (ctx, push) => reportPush(push, (step) => ctx.run("status", step)),
  },
});

await restate.serve({ services: [repository], port: Number(process.env.PORT) });
serveProgress();
