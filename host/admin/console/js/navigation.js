// The console's sections, and which of them the current token can open.

import { can } from "./session.js";

/** `operation` is the API operation that the section needs, and `icon` is a path on a 16 × 16 grid. */
const section = (path, name, operation, icon) => ({ path, name, operation, icon });

/** Sidebar entries by group, in display order. */
export const NAVIGATION = {
  "": [
    section("/", "Overview", "list_events", "M1.5 8h3l2-5 3 10 2-5h3"),
    section("/runs", "Runs", "list_events", "M4 2.5v11L13 8z"),
    section("/events", "Events", "list_events", "M9 1.5 3 9h4.5L7 14.5 13 7H8.5z"),
    section("/messages", "Messages", "list_messages", "M14 2 2 6.5 7 9l2.5 5zM14 2 7 9"),
  ],
  Integrations: [
    section("/packs", "Packs", "list_packs", "M8 1.5 2 5v6l6 3.5 6-3.5V5zM2 5l6 3 6-3M8 8v6"),
    section("/routes", "Routes", "list_routes", "M1.5 8H10M7 5l3 3-3 3M10 2.5h3.5v11H10"),
    section("/rejections", "Rejections", "list_rejections", "M2 8a6 6 0 1 0 12 0A6 6 0 1 0 2 8M4 4l8 8"),
    section("/destinations", "Destinations", "list_destinations", "M3.5 14V2.5H13l-2 3.5 2 3.5H3.5"),
    section("/credentials", "Credentials", "list_credentials", "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2"),
  ],
  Access: [
    section("/tenants", "Tenants", "show_tenant", "M2 14h12M3 14V2h6v12M9 6h4v8M6 5v1M6 9v1"),
    section("/tokens", "Tokens", "list_tokens", "M2 11a3 3 0 1 0 6 0 3 3 0 1 0-6 0M7.3 8.7 14 2M11 5l2 2"),
    section("/audit", "Audit log", "list_audit", "M3 1.5h10v13H3zM6 5h4M6 8h4M6 11h2"),
  ],
  Operations: [
    section("/queue", "Queue", "peek_queue", "M2.5 4h11M2.5 8h11M2.5 12h6"),
    section("/lanes", "Lanes", "list_lanes", "M4 2 2 14M12 2l2 12M8 2v2M8 7v2M8 12v2"),
    section("/parked", "Parked", "list_parked_accounts", "M5 14V2h4a3.5 3.5 0 0 1 0 7H5"),
    section("/shards", "Shards", "list_shards", "M2 2h5v5H2zM9 2h5v5H9zM2 9h5v5H2zM9 9h5v5H9z"),
  ],
};

/** Returns the section that `path` belongs to. Records and search results belong to the events. */
export function sectionOf(path) {
  const root = `/${path.split("/")[1]}`;
  return (
    Object.values(NAVIGATION)
      .flat()
      .find((entry) => entry.path === root) ?? sectionOf(root === "/schedules" ? "/tenants" : "/events")
  );
}

/** Returns true if the token can open the view at `path`. */
export function canOpen(path) {
  return can(sectionOf(path).operation);
}
