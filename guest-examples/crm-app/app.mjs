// Your application's part: a page on which a customer connects their account. Its token has only the role `connect`.
import { createServer } from "node:http";

const { FOREBAY_TOKEN, FOREBAY = "http://127.0.0.1:8081", ORIGIN = "http://127.0.0.1:3000", APP = "crm" } = process.env;
// With `origin`, a link works only in a browser that comes from this site, so it cannot be passed to someone else.
const LINK = { origin: ORIGIN, return_url: `${ORIGIN}/`, create_tenant: true };
const button = (path, label) => `<form method="post" action="${path}"><button>${label}</button></form>`;

async function forebay(method, path, tenant, body) {
  const headers = { authorization: `Bearer ${FOREBAY_TOKEN}`, "content-type": "application/json" };
  const url = `${FOREBAY}/api/v1/connections/${APP}${path}?tenant=${tenant}`;
  const response = await fetch(url, { method, headers, body: JSON.stringify(body) });
  if (response.status === 404 && method !== "POST") return { status: "not connected" };
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

async function handle({ method, url, headers }, response) {
  const redirect = (location, more) => response.writeHead(303, { location, ...more }).end();
  const page = (html) => response.writeHead(200, { "content-type": "text/html; charset=utf-8" }).end(html);
  // Replace these three lines with your own sign-in. The tenant must come from the session, and from nowhere else.
  if (url.startsWith("/as/")) return redirect("/", { "set-cookie": `customer=${url.slice(4)}; Path=/` });
  const tenant = headers.cookie?.match(/(?:^|; )customer=([\w-]+)(?:;|$)/)?.[1];
  if (!tenant) return page(`Sign in as <a href="/as/initech">initech</a> or <a href="/as/hooli">hooli</a>`);

  if (method === "POST") {
    if (headers.origin !== ORIGIN) return response.writeHead(403).end();
    if (url === "/connect") return redirect((await forebay("POST", "/links", tenant, LINK)).url);
    return forebay("DELETE", "", tenant).then(() => redirect("/"));
  }
  const { status, account } = await forebay("GET", "", tenant);
  const text = [status, account, url.match(/\berror=(\w+)/)?.[1]].filter(Boolean).join(", ").replaceAll("<", "&lt;");
  page(`<h1>${tenant}</h1>Status: ${text} ${button("/connect", "Connect")} ${button("/disconnect", "Disconnect")}`);
}

createServer((request, response) => {
  handle(request, response).catch((error) => response.writeHead(502, { "content-type": "text/plain" }).end(`${error}`));
}).listen(new URL(ORIGIN).port, new URL(ORIGIN).hostname);
