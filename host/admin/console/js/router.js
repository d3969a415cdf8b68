// Client-side routing. The route is stored in the URL fragment, so views can be bookmarked and reloaded.

import { audit, tokens } from "./views/access.js";
import { credentials } from "./views/credentials.js";
import { destination, destinations } from "./views/destinations.js";
import { event } from "./views/event.js";
import { events } from "./views/events.js";
import { lanes } from "./views/lanes.js";
import { message } from "./views/message.js";
import { messages } from "./views/messages.js";
import { overview } from "./views/overview.js";
import { packs } from "./views/packs.js";
import { queue } from "./views/queue.js";
import { parked, parkedEvents } from "./views/parked.js";
import { changes, record, records } from "./views/records.js";
import { rejections } from "./views/rejections.js";
import { routes } from "./views/routes.js";
import { run } from "./views/run.js";
import { runs } from "./views/runs.js";
import { search } from "./views/search.js";
import { shards } from "./views/shards.js";
import { schedules, tenant, tenants } from "./views/tenants.js";

/** Views by path. `:id` matches one path segment. */
const VIEWS = {
  "/": overview,
  "/audit": audit,
  "/changes": changes,
  "/credentials": credentials,
  "/destinations": destinations,
  "/destinations/:id": destination,
  "/events": events,
  "/events/:id": event,
  "/lanes": lanes,
  "/messages": messages,
  "/messages/:id": message,
  "/packs": packs,
  "/queue": queue,
  "/queue/:id": queue,
  "/record": record,
  "/records": records,
  "/rejections": rejections,
  "/parked": parked,
  "/parked/events": parkedEvents,
  "/routes": routes,
  "/runs": runs,
  "/runs/:id": run,
  "/schedules": schedules,
  "/search": search,
  "/shards": shards,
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
