// The records of packs, which are the key-value data that flows keep for a tenant. They include the state of each
// source, the object that a series of events is about.

import { deleteRecords } from "../actions/tenants.js";
import { deleteRecord } from "../actions/work.js";
import { orElse } from "../api.js";
import { badge, body, emptyState, heading, link, panel, propertyList, table, time } from "../components.js";
import { bytes } from "../format.js";
import { fetchPage, filters, pager } from "../lists.js";
import { eventTable } from "./events.js";

/** @type {Input<"prefix" | "connection">[]} */
const FILTERS = [
  { name: "prefix", label: "Key starts with" },
  { name: "connection", label: "Connection" },
];

/** Returns the parameters of a view that select a tenant's records of one pack. @param {URLSearchParams} query */
function ownerOf(query) {
  // One API serves both. Throughout this file, `kind` is set for the states of sources, and unset for other records.
  const kind = query.get("kind") === "state" ? /** @type {const} */ ("state") : undefined;
  const connection = query.get("connection") || undefined;
  return { tenant: query.get("tenant") ?? "", pack: query.get("pack") ?? "", connection, kind };
}

/** @param {View} view */
export async function records({ path, query, get }) {
  const owner = ownerOf(query);
  const { tenant, pack, kind } = owner;
  const { prefix, after } = Object.fromEntries(query);
  const page = await fetchPage(get, "/api/v1/records", { ...owner, prefix, after });
  /** @type {Columns<"RecordSummary">} */
  const columns = [
    [kind ? "Source" : "Key", ({ key }) => link(key, "/record", { ...owner, key }), "wide primary"],
    ["Size", (record) => bytes(record.bytes), "number"],
    ["Updated", (record) => time(record.updated_at), "fit"],
  ];
  if (kind) columns.push(["Expires", (record) => time(record.expire_at), "fit"]);
  const title = kind ? "Sources" : "Records";
  const description = kind ? `Sources for which ${pack} keeps state` : `Records that ${pack} keeps`;
  return [
    heading(title, {
      description: [
        `${description} in ${tenant}. `,
        kind ? null : link("Feed of changes", "/changes", { ...owner, prefix }),
      ],
      actions: [prefix && page.items.length > 0 ? deleteRecords(owner, prefix) : null],
    }),
    filters(path, query, FILTERS, { tenant, pack, kind }),
    table(title, columns, page.items, ({ key }) => key, `No ${title.toLowerCase()} found.`),
    pager(path, query, page.next),
  ];
}

/** The feed of changes, as an application reads it. @param {View} view */
export async function changes({ path, query, get }) {
  const { tenant, pack, connection, prefix, after: cursor } = Object.fromEntries(query);
  const page = await get("/api/v1/records/changes", { tenant, pack, connection, prefix, cursor, limit: 100 });
  /** @type {Columns<"RecordChange">} */
  const columns = [
    [
      "Key",
      ({ key, change }) => (change === "deleted" ? key : link(key, "/record", { tenant, pack, connection, key })),
      "wide primary",
    ],
    ["Change", ({ change }) => badge(change), "fit"],
    ["Time", ({ at }) => time(at), "fit"],
  ];
  return [
    heading("Changes", { description: `The last change of each record of ${pack} in ${tenant}, oldest first.` }),
    filters(path, query, FILTERS, { tenant, pack }),
    table("Changes", columns, page.items, ({ key }) => key, "No changes on this page."),
    pager(path, query, page.has_more ? page.cursor : null),
  ];
}

/** @param {View} view */
export async function record({ query, get }) {
  const owner = ownerOf(query);
  const { tenant, pack, kind } = owner;
  const key = query.get("key") ?? "";
  const [found, events] = await Promise.all([
    get("/api/v1/record", { ...owner, key }).catch(orElse(404, null)),
    kind && fetchPage(get, "/api/v1/events", { tenant, pack, key, limit: 10 }),
  ]);
  const noun = kind ? "Source" : "Record";
  return [
    heading(`${noun} ${key}`, {
      description: link(`All ${noun.toLowerCase()}s of ${pack} in ${tenant}`, "/records", owner),
    }),
    panel(
      kind ? "State" : "Value",
      [found && deleteRecord(found, owner.connection)],
      found
        ? [
            propertyList([
              ["Updated", time(found.updated_at)],
              kind ? ["Expires", time(found.expire_at) ?? "never"] : ["Version", found.version],
            ]),
            body(found.value, null),
          ]
        : emptyState(kind ? "This source has no state." : "There is no such record."),
    ),
    events &&
      panel(
        "Latest events",
        [link("View all", "/events", { tenant, pack, key })],
        eventTable(events.items, "No recent events."),
      ),
  ];
}
