// A mock of OpenAI's API, which validates requests against its OpenAPI description and generates responses from it.
//
// Usage: node openai.js DESCRIPTION PORT TOKEN
//
// The description says nothing about errors and streams, so those are written here. The prompt `conflict` is refused
// once with 409, and `hang` is never answered. The ID of an uploaded file is its SHA-256.

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";

import { OpenAPIBackend } from "openapi-backend";

const [description, port, token] = process.argv.slice(2);
const definition = JSON.parse(readFileSync(description, "utf8"));
const api = await new OpenAPIBackend({ definition, apiRoot: "/v1", quick: true }).init();
const stats = { conflicts: 0, hung: 0 };

const refuse = (status, message, param) => Response.json({ error: { message, param } }, { status });

async function respond(request) {
  if (request.url === "/stats") return Response.json(stats);
  if (request.headers.authorization !== `Bearer ${token}`) return refuse(401, "wrong key");
  const content = new Response(request, { headers: request.headers });
  const isForm = request.headers["content-type"]?.startsWith("multipart/form-data");
  const body = isForm ? Object.fromEntries(await content.formData()) : await content.json();

  // The description calls a file a string.
  const fields = isForm ? { ...body, file: body.file.name } : body;
  const call = { method: request.method, path: request.url, headers: request.headers, body: fields };
  const [error] = api.validateRequest(call).errors ?? [];
  if (error) return refuse(400, error.message, error.instancePath.split("/").at(-1));
  const { mock } = api.mockResponseForOperation(api.matchOperation(call).operationId);
  if (!isForm) return complete(body, mock);
  const id = createHash("sha256").update(new Uint8Array(await body.file.arrayBuffer())).digest("hex");
  return Response.json({ ...mock, id, filename: body.file.name });
}

function complete({ messages: [{ content }], stream }, mock) {
  if (content === "conflict" && stats.conflicts++ === 0) return refuse(409, "try again");
  if (content === "hang") return new Promise(() => stats.hung++);
  if (!stream) return Response.json(mock);
  const chunks = Array.from(content, (content) => JSON.stringify({ ...mock, choices: [{ delta: { content } }] }));
  const events = [...chunks, "[DONE]"].map((data) => `data: ${data}\n\n`);
  return new Response(events.join(""), { headers: { "content-type": "text/event-stream" } });
}

createServer(async (request, output) => {
  const response = await respond(request).catch((error) => refuse(400, String(error)));
  output.writeHead(response.status, Object.fromEntries(response.headers)).end(await response.text());
}).listen(Number(port), "127.0.0.1");
