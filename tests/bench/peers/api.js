// The API that the steps of every system call. It answers with JSON, and checks each request.
//
//   node api.js PORT
//
// A response has a token that the flow cannot compute, and the next request must repeat it. `GET /progress` returns what
// the API has seen, `GET /completions/ID` waits for the last step of a flow, and `POST /behavior` takes the `Behavior` of
// `workload.rs`. This file needs no packages, because the benchmark's smoke test runs without the peers.
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";

const RESPONSE_BYTES = 1024;
/** How long a flow whose ID starts with `slow` waits for each response. */
const SLOW_MS = 10_000;

const readEvent = (name) => readFileSync(new URL(`../../data/cases/github/${name}.json`, import.meta.url), "utf8");
const push = JSON.parse(readEvent("push"));
const events = ["pull_request", "workflow_run", "issues"].map(readEvent).join();
const salt = randomBytes(8).toString("hex");
const tokenFor = (id, step) => (step === 0 ? "" : `${salt}-${id}-${step}`);

/** The numbers of the steps that each flow has made. */
const madeSteps = new Map();
/** The flow of each ordering key that has started its steps and not finished them. */
const activeFlows = new Map();
/** The flows that have made all of their steps, and the responses that wait for others to do so. */
const completedFlows = new Set();
const awaitedFlows = new Map();
/** The time of each flow's latest response, once there is a `behavior`. */
const answerTimes = {};
const progress = {
  completed: 0,
  completed_at_ns: 0,
  repeated: 0,
  refused: 0,
  overlapping: 0,
  slow_requests: 0,
  error: null,
};

/** `null` while the API answers at once. */
let behavior = null;
/** All but the last item of a list. */
let listStart = "";
/** The number of requests that are being served, and the functions that serve those that wait. */
let serving = 0;
const waiting = [];

// This is CLOCK_MONOTONIC, which the driver reads too.
const now = () => Number(process.hrtime.bigint());

const creator = Object.fromEntries(Object.entries(push.sender).slice(0, 12));
/** The fields after the token, up to the opening quote of `description`, which pads the response. */
const fields = JSON.stringify({ state: "success", context: "ci/build", creator, description: "" }).slice(1, -2);
const listItem = (id, token) => JSON.stringify({ id, name: `check-${id}`, state: "success", labels: ["ci"], token });

/** Only the last item of a list has the token, so that a flow has to parse all of them. */
function responseFor(token) {
  if (behavior?.body.list) return `{"items":[${listStart}${listItem(behavior.body.list, token)}]}`;
  if (behavior?.body === "events") return `{"events":[${events}],"token":"${token}"}`;
  return `{"token":"${token}",${fields}`.padEnd(RESPONSE_BYTES - 2, "It passed. ") + '"}';
}

/** Returns the status that a request reports. The vendors' clients carry it in a text field. */
function statusOf(url, text) {
  if (url === "/v1/refunds") return JSON.parse(new URLSearchParams(text).get("metadata[status]"));
  const body = JSON.parse(text);
  return url.startsWith("/repos/") ? JSON.parse(body.description) : body;
}

/** Records a step, and throws unless it is one that the flow can make now or a repetition of an earlier one. */
function record({ id, key, steps, step, commit, repository, token }) {
  if (commit !== push.after || repository !== push.repository.full_name) throw new Error("wrong data from the push");
  if (!(step < steps)) throw new Error("too many steps");
  // A parallel step has no token. Any other has one only if the previous step was answered.
  if (token !== null && token !== tokenFor(id, step)) throw new Error("wrong token");
  if (!madeSteps.has(id)) madeSteps.set(id, new Set());
  const made = madeSteps.get(id);
  if (made.has(step)) return void progress.repeated++;
  made.add(step);
  if ((activeFlows.get(key) ?? id) !== id) progress.overlapping++;
  activeFlows.set(key, id);
  if (made.size < steps) return;
  activeFlows.delete(key);
  if (id.startsWith("slow")) return;
  progress.completed++;
  progress.completed_at_ns = now();
  completedFlows.add(id);
  awaitedFlows.get(id)?.end();
  awaitedFlows.delete(id);
}

function awaitCompletion(id, response) {
  if (completedFlows.has(id)) response.end();
  else awaitedFlows.set(id, response);
}

function respond(response, status, body) {
  response.writeHead(status, { "content-type": "application/json", "content-length": Buffer.byteLength(body) });
  response.end(body);
}

/** Calls `answer` once the request has had its turn and its delay. */
function serve(answer) {
  if (serving >= behavior.capacity?.queues_beyond) return void waiting.push(answer);
  serving++;
  setTimeout(
    () => {
      serving--;
      answer();
      if (waiting.length > 0) serve(waiting.shift());
    },
    behavior.delay_ms * (0.75 + Math.random() / 2),
  );
}

function handleStep(url, text, response) {
  if (serving >= behavior?.capacity?.refuses_beyond) {
    progress.refused++;
    return respond(response, 503, "{}");
  }
  const status = statusOf(url, text);
  record(status);
  const body = responseFor(tokenFor(status.id, status.step + 1));
  if (status.id.startsWith("slow")) {
    progress.slow_requests++;
    setTimeout(() => {
      progress.slow_requests--;
      respond(response, 200, body);
    }, SLOW_MS);
  } else if (behavior) {
    serve(() => {
      answerTimes[status.id] = now();
      respond(response, 200, body);
    });
  } else {
    respond(response, 200, body);
  }
}

const server = createServer((request, response) => {
  if (request.url === "/progress") return respond(response, 200, JSON.stringify(progress));
  if (request.url === "/answer-times") return respond(response, 200, JSON.stringify(answerTimes));
  if (request.url.startsWith("/completions/")) return awaitCompletion(request.url.split("/")[2], response);
  let text = "";
  request.setEncoding("utf8");
  request.on("data", (chunk) => (text += chunk));
  request.on("end", () => {
    if (request.url === "/behavior") {
      behavior = JSON.parse(text);
      listStart = Array.from({ length: behavior.body.list - 1 }, (_, id) => `${listItem(id, "")},`).join("");
      return respond(response, 200, "{}");
    }
    try {
      handleStep(request.url, text, response);
    } catch (error) {
      progress.error ??= `${error.message}: ${text}`;
      respond(response, 400, "{}");
    }
  });
});
// No client has to reconnect, or races with the server to close a connection.
server.keepAliveTimeout = 0;
server.listen({ host: "127.0.0.1", port: Number(process.argv[2]), backlog: 4096 });
