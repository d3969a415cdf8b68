// The workload as a DBOS application. Workflows start at once, without a queue, so they are not ordered.
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { DBOS } from "@dbos-inc/dbos-sdk";
import { countFlow, reportPush, serveProgress } from "./flow.js";

const runStep = (step) => DBOS.runStep(step, { name: "status" });
const workflow = DBOS.registerWorkflow((push) => reportPush(push, runStep).then(countFlow), { name: "push" });

DBOS.setConfig({ name: "bench", systemDatabaseUrl: process.env.DATABASE_URL });
await DBOS.launch();

const server = createServer(async (request, response) => {
  const push = await json(request);
  // Resolves once the workflow and its input are committed.
  await DBOS.startWorkflow(workflow, { workflowID: push.id })(push);
  response.writeHead(202, { "content-length": 0 }).end();
});
server.keepAliveTimeout = 0;
server.listen(Number(process.env.PORT), "127.0.0.1", serveProgress);
