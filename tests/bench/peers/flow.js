// The flow of both peers. `tests/packs/steps` and `tests/packs/ts-steps` are the same flow. Keep them alike.
import { Agent, createServer, request } from "node:http";
import { json } from "node:stream/consumers";

// `node:http` takes much less CPU time than `fetch`.
const agent = new Agent({ keepAlive: true, maxFreeSockets: 1024 });
const api = { agent, host: "127.0.0.1", port: Number(process.env.API_PORT), method: "POST", path: "/api/statuses" };

let finished = 0;

function post(status) {
  return new Promise((resolve, reject) => {
    const onResponse = (response) => {
      if (response.statusCode === 200) return resolve(json(response));
      response.resume();
      reject(new Error(`status ${response.statusCode}`));
    };
    const headers = { "content-type": "application/json" };
    request({ ...api, headers }, onResponse).on("error", reject).end(JSON.stringify(status));
  });
}

/**
 * Reports a push to the API. `runStep` calls a function and records its result durably, and `all` joins such steps.
 */
export async function reportPush({ id, key, steps, parallel, after, repository }, runStep, all) {
  const send = (step, token) =>
    runStep(() => post({ id, key, steps, step, commit: after, repository: repository.full_name, token }));
  if (parallel) {
    await all(Array.from({ length: steps }, (_, step) => send(step, null)));
    return;
  }
  let token = "";
  for (let step = 0; step < steps; step++) {
    const created = await send(step, token);
    token = (created.items?.at(-1) ?? created).token;
  }
}

/** Counts a flow that has returned. */
export function countFlow() {
  finished++;
}

/** Serves the number of flows that have returned, which costs the peer less than a query of its own records. */
export function serveProgress() {
  const server = createServer((_, response) => response.end(JSON.stringify({ finished })));
  server.listen(Number(process.env.PROGRESS_PORT), "127.0.0.1");
}
