// Route view: the URLs that providers send webhooks to.

import { badge, copyable, heading, hint, link, notice, table } from "../components.js";
import { generation } from "../format.js";
import { TENANT_FILTER, filters } from "../lists.js";
import { ownTenant } from "../session.js";

/** @param {View} view */
export async function routes({ path, query, get }) {
  const tenants = ownTenant() ? [] : (await get("/api/v1/tenants")).items.map(({ name }) => name);
  const tenant = ownTenant() ?? query.get("tenant") ?? tenants[0];
  return [
    heading("Routes", {
      description: "The URLs that providers send webhooks to. Each tenant has its own, except for those of apps.",
    }),
    filters(path, query, [{ ...TENANT_FILTER, placeholder: tenant, suggestions: tenants }]),
    tenant ? await routeTable(get, tenant) : notice("info", "Create a tenant first."),
  ];
}

/** Fetches and renders the routes of a tenant. @param {Get} get */
export async function routeTable(get, tenant) {
  const { items, public_url } = await get("/api/v1/routes", { tenant });
  /** @type {Columns<"Route">} */
  const columns = [
    ["Route", (route) => link(route.name, "/runs", { tenant, flow: route.name }), "name primary"],
    ["URL", (route) => [copyable(route.url), hint(route.connection_url), hint(route.problem)], "wide"],
    ["Verification", verification, "fit"],
    // An app is the operator's registration at a provider. Its routes have one URL for all tenants, and its secrets.
    ["Secret", (route) => (route.app ? `app ${route.app}` : route.secret), "name"],
    ["Pack", generation, "name"],
  ];
  return [
    table("Routes", columns, items, (route) => route.name, `No routes are open for ${tenant}.`),
    hint(
      items.length > 0 &&
        !public_url &&
        "These URLs use the listener's address. Behind a proxy, set intake.public_url.",
    ),
  ];
}

/** @param {Schema<"Route">} route */
function verification(route) {
  if (route.problem) return badge("misconfigured", "bad");
  return route.verification === "plain" ? badge("unverified", "warn") : badge(route.verification, "good");
}
