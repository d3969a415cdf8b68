// Route view: the URLs that providers send webhooks to.

import { withQuery } from "../api.js";
import { badge, copyable, heading, hint, link, notice, table } from "../components.js";
import { generation } from "../format.js";
import { NAMESPACE_FILTER, filters } from "../lists.js";
import { ownNamespace } from "../session.js";

export async function routes({ path, query, get }) {
  const tenants = ownNamespace() ? [] : (await get("/api/v1/tenants")).items.map(({ name }) => name);
  const namespace = ownNamespace() ?? query.get("namespace") ?? tenants[0];
  return [
    heading("Routes", { description: "The URLs that providers send webhooks to. Each tenant has its own." }),
    filters(path, query, [{ ...NAMESPACE_FILTER, placeholder: namespace, suggestions: tenants }]),
    namespace ? await routeTable(get, namespace) : notice("info", "Create a tenant first."),
  ];
}

/** Fetches and renders the routes of a tenant. */
export async function routeTable(get, namespace) {
  const { items, public_url } = await get(withQuery("/api/v1/routes", { namespace }));
  const columns = [
    ["Route", (route) => link(route.name, "/events", { namespace, route: route.name }), "fit primary"],
    ["URL", (route) => [copyable(route.url), hint(route.problem)], "wide"],
    ["Verification", verification, "fit"],
    ["Secret", (route) => route.secret, "fit"],
    ["Pack", generation, "fit"],
  ];
  return [
    table("Routes", columns, items, (route) => route.name, `No routes are open for ${namespace}.`),
    hint(
      items.length > 0 &&
        !public_url &&
        "These URLs use the listener's address. Behind a proxy, set intake.public_url.",
    ),
  ];
}

function verification(route) {
  if (route.problem) return badge("misconfigured", "bad");
  return route.verification === "plain" ? badge("unverified", "warn") : badge(route.verification, "good");
}
