// The clients get a `fetch` that echoes their requests, so that Node.js needs no server.
import axios from "axios";
import { GraphQLClient } from "graphql-request";
import ky from "ky";

const BASE = "https://api.example.com";

async function echo(input, options) {
  const request = new Request(input, options);
  const { method, url, headers } = request;
  const data = {
    method,
    url,
    type: headers.get("content-type"),
    key: headers.get("x-key"),
    body: await request.text(),
  };
  return Response.json({ data }, { status: url.endsWith("/missing") ? 404 : 200 });
}

export default {
  axios: async () => {
    const client = axios.create({ baseURL: BASE, adapter: "fetch", env: { fetch: echo }, headers: { "x-key": "k" } });
    return [
      (await client.post("/a", { b: "é" }, { params: { c: [1, 2] }, timeout: 5000 })).data,
      (await client.put("/a", new URLSearchParams({ b: "é " }))).data,
      await client.get("/missing").catch((error) => [error.name, error.code, error.response.status]),
    ];
  },
  ky: async () => {
    const client = ky.create({ prefix: BASE, fetch: echo, headers: { "x-key": "k" } });
    return [
      await client.post("a", { json: { b: "é" }, searchParams: { c: 1 } }).json(),
      await client.get("missing").catch((error) => [error.name, error.response.status]),
    ];
  },
  "@googleapis/calendar": async () => {
    // It draws random numbers while it loads.
    const { calendar } = await import("@googleapis/calendar");
    const { events } = calendar({ version: "v3", auth: "key", fetchImplementation: echo });
    const listed = await events.list({ calendarId: "a@b.c", maxResults: 2 });
    const inserted = await events.insert({ calendarId: "primary", requestBody: { summary: "é😀" } });
    return [listed.data, inserted.data];
  },
  "graphql-request": () =>
    new GraphQLClient(BASE, { fetch: echo }).request("query Q($id: ID) { a(id: $id) }", { id: 1 }),
};
