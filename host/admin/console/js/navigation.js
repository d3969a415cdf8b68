// The console's menu, and which of its pages the current token can open.
//
// Each page names the API operation that it needs. It is shown only if `/api/v1/whoami` has listed that operation.

import { can } from "./session.js";

/** A page that is named in the menu or in a tab. `operation` is the API operation that it needs. */
const section = (path, name, operation) => ({ path, name, operation });

/** An entry of the menu, whose sections are tabs. `icon` is a path on a 16 × 16 grid. */
const entry = (name, icon, ...sections) => ({ name, icon, sections });

/** The entries of the menu, in display order. */
export const MENU = [
  entry("Overview", "M1.5 8h3l2-5 3 10 2-5h3", section("/", "Overview", "list_events")),
  entry("Runs", "M4 2.5v11L13 8z", section("/runs", "Runs", "list_runs"), section("/events", "Events", "list_events")),
  entry(
    "Flows",
    "M8 1.5 2 5v6l6 3.5 6-3.5V5zM2 5l6 3 6-3M8 8v6",
    section("/flows", "Flows", "list_packs"),
    section("/packs", "Packs", "list_packs"),
    section("/routes", "Routes", "list_routes"),
    section("/rejections", "Rejections", "list_rejections"),
  ),
  entry("Tenants", "M2 14h12M3 14V2h6v12M9 6h4v8M6 5v1M6 9v1", section("/tenants", "Tenants", "show_tenant")),
  entry(
    "Connections",
    "M5.5 1.5V5M10.5 1.5V5M3.5 5h9v2.5a4.5 4.5 0 0 1-9 0zM8 12v2.5",
    section("/connections", "Connections", "list_connections"),
    section("/apps", "Apps", "list_credentials"),
  ),
  entry(
    "Delivery",
    "M14 2 2 6.5 7 9l2.5 5zM14 2 7 9",
    section("/messages", "Messages", "list_messages"),
    section("/destinations", "Destinations", "list_destinations"),
    section("/credentials", "Credentials", "list_credentials"),
  ),
  entry(
    "Access",
    "M2 11a3 3 0 1 0 6 0 3 3 0 1 0-6 0M7.3 8.7 14 2M11 5l2 2",
    section("/tokens", "Tokens", "list_tokens"),
    section("/audit", "Audit log", "list_audit"),
  ),
  entry(
    "Operations",
    "M2 2h5v5H2zM9 2h5v5H9zM2 9h5v5H2zM9 9h5v5H9z",
    section("/operations", "Operations", "list_lanes"),
  ),
];

/** The pages that only links lead to, with the entry that they belong to. */
const LINKED_PAGES = [
  { path: "/search", entry: "Runs", operation: "list_runs" },
  { path: "/records", entry: "Tenants", operation: "list_records" },
  { path: "/record", entry: "Tenants", operation: "list_records" },
  { path: "/changes", entry: "Tenants", operation: "list_records" },
  { path: "/parked", entry: "Operations", operation: "list_parked_accounts" },
];

const PAGES = [
  ...MENU.flatMap(({ name, sections }) => sections.map(({ path, operation }) => ({ path, entry: name, operation }))),
  ...LINKED_PAGES,
];

const pageOf = (path) => PAGES.find((page) => page.path === `/${path.split("/")[1]}`);

/** Returns the entry of the menu that `path` belongs to. */
export function entryOf(path) {
  return MENU.find(({ name }) => name === pageOf(path)?.entry);
}

/** Returns true if the token can open the view at `path`. */
export function canOpen(path) {
  return can(pageOf(path)?.operation);
}

/** Returns the sections of an entry that the token can open. @param {(typeof MENU)[number]} entry */
export function openSections({ sections }) {
  return sections.filter(({ operation }) => can(operation));
}

/** Returns the first page that the token can open, if there is any. */
export function homePath() {
  return MENU.flatMap(openSections)[0]?.path;
}
