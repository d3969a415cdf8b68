// The API that the steps of every system call. It answers with 1 KB of JSON, and checks each request.
//
//   node api.js PORT
//
// A response has a token that the flow cannot compute, and the next request must repeat it. `GET /progress` returns what
// the API has seen. This file needs no packages, because the benchmark's smoke test runs without the peers.
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";

const RESPONSE_BYTES = 1024;
/** How long a flow whose ID starts with `slow` waits for each response. */
const SLOW_MS = 10_000;

const push = JSON.parse(readFileSync(new URL("../../cases/github/push.json", import.meta.url)));
const salt = randomBytes(8).toString("hex");
const tokenFor = (id, step) => (step === 0 ? "" : `${salt}-${id}-${step}`);

/** The next step of each flow. */
const nextSteps = new Map();
/** The flow of each ordering key that has started its steps and not finished them. */
const activeFlows = new Map();
const progress = { completed: 0, completed_at_ns: 0, repeated: 0, overlapping: 0, slow_requests: 0, error: null };

const creator = Object.fromEntries(Object.entries(push.sender).slice(0, 12));
/** The fields after the token, up to the opening quote of `description`, which pads the response. */
const fields = JSON.stringify({ state: "success", context: "ci/build", creator, description: "" }).slice(1, -2);
const responseFor = (token) => `{"token":"${token}",${fields}`.padEnd(RESPONSE_BYTES - 2, "It passed. ") + '"}';

/** Records a step, and throws unless it is the flow's next one or a repetition of an earlier one. */
function record({ id, key, steps, step, commit, repository, token }) {
  if (commit !== push.after || repository !== push.repository.full_name) throw new Error("wrong data from the push");
  if (token !== tokenFor(id, step)) throw new Error("wrong token");
  const next = nextSteps.get(id) ?? 0;
  if (!(step <= next && step < steps)) throw new Error(`expected step ${next}`);
  if (step < next) return void progress.repeated++;
  nextSteps.set(id, next + 1);
  if ((activeFlows.get(key) ?? id) !== id) progress.overlapping++;
  activeFlows.set(key, id);
  if (step < steps - 1) return;
  activeFlows.delete(key);
  if (id.startsWith("slow")) return;
  progress.completed++;
  // This is CLOCK_MONOTONIC, which the driver reads too.
  progress.completed_at_ns = Number(process.hrtime.bigint());
}

function respond(response, status, body) {
  response.writeHead(status, { "content-type": "application/json", "content-length": Buffer.byteLength(body) });
  response.end(body);
}

const server = createServer((request, response) => {
  if (request.method === "GET") return respond(response, 200, JSON.stringify(progress));
  let text = "";
  request.setEncoding("utf8");
  request.on("data", (chunk) => (text += chunk));
  request.on("end", () => {
    try {
      const status = JSON.parse(text);
      record(status);
      const body = responseFor(tokenFor(status.id, status.step + 1));
      if (!status.id.startsWith("slow")) return respond(response, 200, body);
      progress.slow_requests++;
      setTimeout(() => {
        progress.slow_requests--;
        respond(response, 200, body);
      }, SLOW_MS);
    } catch (error) {
      progress.error ??= `${error.message}: ${text}`;
      respond(response, 400, "{}");
    }
  });
});
// No client has to reconnect, or races with the server to close a connection.
server.keepAliveTimeout = 0;
server.listen({ host: "127.0.0.1", port: Number(process.argv[2]), backlog: 4096 });
