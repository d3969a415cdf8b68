import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";

import { Forebay } from "forebay-sdk/client";

/**
 * Starts a server that gives each of `replies` once, in order, and a client of it. Both end with the test `t`.
 *
 * A reply is the JSON of a `200`, or a function that writes the response.
 */
export async function scripted(t, replies) {
  const requests = [];
  const server = createServer(async (request, response) => {
    const body = await text(request);
    const { method, url, headers } = request;
    const reply = replies[requests.length] ?? error(400, "unscripted");
    requests.push({ line: `${method} ${url}`, headers, body: body ? JSON.parse(body) : undefined });
    if (typeof reply === "function") reply(response);
    else response.end(JSON.stringify(reply));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const url = `http://127.0.0.1:${server.address().port}`;
  const lines = () => requests.map((request) => request.line);
  return { forebay: new Forebay({ url }), server, url, requests, lines };
}

/** An error of the API. */
export function error(status, code, headers = {}) {
  return (response) => response.writeHead(status, headers).end(JSON.stringify({ error: { code, message: "why" } }));
}

export async function collect(items) {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

/** A feed with these `[event, data]` pairs, whose IDs count from `first`. `finish` gets the open response. */
export function feed(events, { first = 1, finish = (response) => response.end() } = {}) {
  const frame = ([event, data], index) => `event: ${event}\nid: ${first + index}\ndata: ${JSON.stringify(data)}\n\n`;
  return (response) => {
    response.writeHead(200, { "content-type": "text/event-stream" });
    response.write(`: ping\n\n${events.map(frame).join("")}`, () => finish(response));
  };
}
