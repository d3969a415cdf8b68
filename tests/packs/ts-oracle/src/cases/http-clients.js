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
    const client = ky.create({ prefixUrl: BASE, fetch: echo, headers: { "x-key": "k" } });
    return [
      await client.post("a", { json: { b: "é" }, searchParams: { c: 1 } }).json(),
      await client.get("missing").catch((error) => [error.name, error.response.status]),
    ];
  },
  "graphql-request": () =>
    new GraphQLClient(BASE, { fetch: echo }).request("query Q($id: ID) { a(id: $id) }", { id: 1 }),
};
