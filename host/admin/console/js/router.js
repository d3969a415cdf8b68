// Client-side routing. The route is stored in the URL fragment, so views can be bookmarked and reloaded.

import { audit, tokens } from "./views/access.js";
import { connections } from "./views/connections.js";
import { apps, credentials } from "./views/credentials.js";
import { destination, destinations } from "./views/destinations.js";
import { event } from "./views/event.js";
import { events } from "./views/events.js";
import { flows } from "./views/flows.js";
import { message } from "./views/message.js";
import { messages } from "./views/messages.js";
import { operations } from "./views/operations.js";
import { overview } from "./views/overview.js";
import { packs } from "./views/packs.js";
import { parkedEvents } from "./views/parked.js";
import { changes, record, records } from "./views/records.js";
import { rejections } from "./views/rejections.js";
import { routes } from "./views/routes.js";
import { run } from "./views/run.js";
import { runs } from "./views/runs.js";
import { search } from "./views/search.js";
import { tenant } from "./views/tenant.js";
import { tenants } from "./views/tenants.js";

/** Views by path. `:id` matches one path segment. */
const VIEWS = {
  "/": overview,
  "/apps": apps,
  "/audit": audit,
  "/changes": changes,
  "/connections": connections,
  "/credentials": credentials,
  "/destinations": destinations,
  "/destinations/:id": destination,
  "/events": events,
  "/events/:id": event,
  "/flows": flows,
  "/messages": messages,
  "/messages/:id": message,
  "/operations": operations,
  "/packs": packs,
  "/record": record,
  "/records": records,
  "/rejections": rejections,
  "/parked/events": parkedEvents,
  "/routes": routes,
  "/runs": runs,
  "/runs/:id": run,
  "/search": search,
  "/tenants": tenants,
  "/tenants/:id": tenant,
  "/tokens": tokens,
};

/** Returns the route for the current URL with its ID and query, or null if none matches. */
export function currentRoute() {
  const fragment = location.hash.slice(1) || "/";
  const [path, query = ""] = splitOnce(fragment, "?");
  for (const [pattern, view] of Object.entries(VIEWS)) {
    const id = match(pattern, path);
    if (id !== null) return { view, path, id, query: new URLSearchParams(query) };
  }
  return null;
}

/** Returns the `:id` segment, an empty string if the pattern has none, or null if the path does not match. */
function match(pattern, path) {
  const expected = pattern.split("/");
  const actual = path.split("/");
  if (expected.length !== actual.length) return null;
  let id = "";
  for (const [index, segment] of expected.entries()) {
    if (segment === ":id" && actual[index]) id = decode(actual[index]);
    else if (segment !== actual[index]) return null;
  }
  return id;
}

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

function splitOnce(text, separator) {
  const index = text.indexOf(separator);
  return index < 0 ? [text] : [text.slice(0, index), text.slice(index + 1)];
}
