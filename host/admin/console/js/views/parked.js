// Parked events: webhooks that have arrived for an app, but are only stored, because no tenant can take them yet. That
// happens, for example, if no tenant has connected their account.
//
// An *app* is the operator's registration at a provider, and receives the webhooks of all customers at one URL. The
// *account* that a webhook names, such as a Slack workspace, decides which tenant gets it.

import { send } from "../api.js";
import { actionButton, shellQuote } from "../actions/common.js";
import {
  badge,
  body,
  emptyState,
  headers,
  heading,
  hint,
  link,
  panel,
  propertyList,
  section,
  table,
  time,
} from "../components.js";
import { bytes, count, plural } from "../format.js";
import { fetchPage, filterOf, pager } from "../lists.js";

const ACCOUNTS_PER_PAGE = 10;
const EVENTS_PER_PAGE = 10;

/** @type {Columns<"ParkedAccount">} */
const COLUMNS = [
  ["Account", ({ app, account }) => link(account || "(none)", "/parked/events", { app, account }), "wide primary"],
  ["App", ({ app }) => app, "name"],
  ["Route", ({ route }) => route, "name"],
  ["Tenant", ({ tenant }) => tenant, "name"],
  // `full` means that the account has reached its bound on parked events, so that further ones are refused.
  ["Reason", ({ reason, full }) => [badge(reason, "warn"), full && badge("full", "bad")], "fit"],
  ["Events", (parked) => count(parked.events), "number"],
  ["Size", (parked) => bytes(parked.bytes), "number"],
  ["Latest", (parked) => time(parked.last_at), "fit"],
];

/** @param {View} view */
export async function parkedPanel({ path, query, get }) {
  const page = await fetchPage(get, "/api/v1/parked", { ...filterOf(query, []), limit: ACCOUNTS_PER_PAGE });
  const key = ({ app, account, route }) => [app, route, account].join("/");
  return section(
    "Parked events",
    hint("Events of apps that run once a tenant can take them."),
    table("Parked events", COLUMNS, page.items, key, "No events are parked."),
    pager(path, query, page.next),
  );
}

/** @param {View} view */
export async function parkedEvents({ path, query, get }) {
  const { app, account = "" } = Object.fromEntries(query);
  const { after } = filterOf(query, []);
  const page = await fetchPage(get, "/api/v1/parked/events", { app, account, after, limit: EVENTS_PER_PAGE });
  return [
    heading(account ? `Account ${account}` : "No account", {
      description: link(`Parked events of ${app}, oldest first`, "/operations"),
      actions: [page.items.length > 0 && discard(app, account)],
    }),
    ...page.items.map(eventPanel),
    page.items.length === 0 ? emptyState("The account has no parked events.") : null,
    pager(path, query, page.next),
  ];
}

/** @param {Schema<"ParkedEvent">} event */
function eventPanel(event) {
  const properties = propertyList([
    ["Route", event.route],
    ["Received", time(event.received_at)],
    ["Anomalies", event.anomalies.join(", ") || null],
  ]);
  return panel(event.dedup_key, [], properties, headers(event.headers, "No headers."), body(event.body, null));
}

function discard(app, account) {
  return actionButton("Discard…", "danger", {
    operation: "discard_parked_events",
    title: "Discard the account's parked events",
    paragraphs: ["They never run. This cannot be undone."],
    command: `forebay event parked ${app} ${account && `${shellQuote(account)} `}--discard`,
    run: async () => {
      let [total, more] = [0, true];
      while (more) {
        const result = await send("DELETE", "/api/v1/parked/events", { app, account });
        [total, more] = [total + result.discarded, result.more];
      }
      return `Discarded ${plural(total, "event", "events")}.`;
    },
  });
}
