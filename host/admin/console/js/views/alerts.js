// Derives the overview's alerts, such as failed runs or blocked lanes, from the API responses that overview.js has
// fetched. It sends no requests.
//
// Outgoing messages wait in *lanes*, one for each tenant and destination. An operator pauses or closes a lane with its
// *gate*. The lanes are partitioned into *shards*. One host owns each shard, and runs a task (its *actor*) that follows
// the changes to the shard's rows and sends the messages that are due.

import { count, now, plural, relative } from "../format.js";
import { stateLabel, stateTone } from "../states.js";

/** Maximum number of alerts listed per kind. The rest are summarized as a count. */
const ALERTS_PER_KIND_MAX = 5;
/** Number of unapplied changes above which a shard is reported as lagging. */
const LAG_THRESHOLD = 10_000;
/** Time for which a rejected request is reported. */
const REJECTION_ALERT_MS = 15 * 60_000;

/**
 * Returns alerts as `{ tone, label, text, href, hint }`, most severe first.
 * @param {{
 *   readiness: Schema<"Readiness">,
 *   stats: { [Key in "runs" | "messages" | "requests"]: Partial<Schema<"Stats">[Key]> } & { held?: number },
 *   tenants: Reply<"GET", "/api/v1/tenants">[],
 *   failures: Reply<"GET", "/api/v1/runs">,
 *   lanes: Schema<"Lanes">,
 *   shards: Schema<"Shard">[],
 *   packs: Schema<"Generation">[],
 *   rejections: Reply<"GET", "/api/v1/rejections">,
 *   credentials: Reply<"GET", "/api/v1/credentials">,
 *   connections: Reply<"GET", "/api/v1/connections">,
 * }} responses
 */
export function collectAlerts(responses) {
  const { readiness, stats, tenants, failures, lanes, shards, packs, rejections, credentials, connections } = responses;
  return [
    ...readinessAlerts(readiness),
    ...shards.flatMap(shardAlerts),
    ...inactivePackAlerts(packs),
    ...rejectionAlerts(rejections.items),
    ...messageAlerts(stats.messages),
    ...requestAlerts(stats.requests),
    ...runAlerts(stats.runs, failures),
    ...heldAlerts(stats.held ?? 0),
    ...tenants.flatMap(tenantAlerts),
    ...truncate(failingLanes(lanes).map(laneAlert), "failing lanes"),
    ...truncate(credentials.items.filter(needsAttention).map(credentialAlert), "credentials"),
    ...connectionAlerts(connections),
    ...truncate(lanes.gates.map(gateAlert), "gates"),
  ].sort((a, b) => SEVERITY_ORDER.indexOf(a.tone) - SEVERITY_ORDER.indexOf(b.tone));
}

const SEVERITY_ORDER = ["bad", "uncertain", "warn", "info"];

/** Checks whose findings are shown even while the host is ready, because no other alert covers them. */
const ALERTING_CHECKS = [
  "watchdog",
  "backpressure",
  "clock",
  "envelope",
  "parked",
  "quotas",
  "retention",
  "stuck runs",
  "waiting lanes",
  "waiting requests",
];

/** @param {Schema<"Readiness">} readiness */
function readinessAlerts({ findings }) {
  return findings
    .filter(({ name, severity }) => severity === "critical" || ALERTING_CHECKS.includes(name))
    .map(({ name, severity, detail, remedy }) => ({
      tone: severity === "warning" ? "warn" : "bad",
      label: severity === "critical" ? "not ready" : name,
      text: detail,
      href: name === "stuck runs" ? "#/runs?stuck=true" : null,
      hint: remedy,
    }));
}

/**
 * Reports the latest rejection whose path names a route. Requests for other paths are usually scanners.
 * @param {Schema<"Rejection">[]} entries
 */
function rejectionAlerts(entries) {
  const latest = entries.find((entry) => entry.route);
  if (!latest || now() - Date.parse(latest.last_at) > REJECTION_ALERT_MS) return [];
  const text = `A recent request to ${latest.tenant}/${latest.route} was rejected with status ${latest.status}.`;
  return [{ tone: "warn", label: "rejected", text, href: "#/rejections", hint: latest.likely_cause }];
}

/** @param {Schema<"Shard">} shard */
function shardAlerts(shard) {
  const item = (tone, label, text, hint) => ({
    tone,
    label,
    text: `Shard ${shard.shard}: ${text}`,
    href: "#/operations",
    hint,
  });
  const alerts = [];
  if (!shard.owner)
    alerts.push(
      item(
        "bad",
        "no owner",
        "no host owns it, so its messages are not being sent.",
        "A running host will acquire it within one lease period.",
      ),
    );
  if (shard.fault)
    alerts.push(
      item("bad", "panicked", `its actor panicked: ${shard.fault.reason}`, "This is a bug. Check the host's log."),
    );
  // A host that has failed to open a shard withdraws from it for a while, so that another host can own it.
  if (shard.withdrawals.length)
    alerts.push(
      item(
        "warn",
        "withdrawn",
        `${plural(shard.withdrawals.length, "host", "hosts")} cannot open it.`,
        "Check the disk of each affected host.",
      ),
    );
  // `local` is the live status, which exists only if the host that serves the console owns the shard.
  if (shard.local?.blocked_by === "clock_untrusted") {
    alerts.push(
      item(
        "bad",
        "clock untrusted",
        "publishing is suspended because the clock is not trusted.",
        "Check time synchronization on this machine and on the database server.",
      ),
    );
  } else if (shard.local?.blocked_by) {
    alerts.push(
      item("warn", stateLabel(shard.local.blocked_by), "publishing is blocked.", "Check its resource pressure."),
    );
  }
  if (shard.local && shard.local.lag > LAG_THRESHOLD)
    alerts.push(
      item(
        "warn",
        "lagging",
        `${count(shard.local.lag)} changes have not been applied yet.`,
        "The shard catches up automatically unless the disk is too slow.",
      ),
    );
  return alerts;
}

/** @param {Schema<"Generation">[]} generations */
function inactivePackAlerts(generations) {
  const names = [...new Set(generations.map((generation) => generation.pack))];
  const isClosed = (name) =>
    !generations.some((generation) => generation.pack === name && generation.stage === "active");
  const item = (name) => ({
    tone: "warn",
    label: "closed",
    text: `Pack ${name} has no active generation, so its routes return 404.`,
    href: "#/packs",
    hint: "Activate a generation.",
  });
  return truncate(names.filter(isClosed).map(item), "packs");
}

/** Returns an alert about `total` rows in `state`, if there are any. `list` is their page, up to the filter's value. */
function countAlert(state, total, phrases, list, hint) {
  if (total === 0) return [];
  const text = `${plural(total, phrases[0], phrases[1])}.`;
  return [{ tone: stateTone(state), label: state, text, href: `#${list}=${state}`, hint }];
}

/** @param {Partial<Schema<"Stats">["messages"]>} counts */
function messageAlerts({ uncertain = 0, failed = 0, retrying = 0 }) {
  const list = "/messages?state";
  const unknown = ["message has an attempt with an unknown outcome", "messages have attempts with unknown outcomes"];
  const waiting = ["message is waiting to be retried", "messages are waiting to be retried"];
  return [
    ...countAlert("uncertain", uncertain, unknown, list, "Check with the receiver, then resolve each message."),
    ...countAlert(
      "failed",
      failed,
      ["message has failed", "messages have failed"],
      list,
      "Fix the cause, then redrive.",
    ),
    ...countAlert("retrying", retrying, waiting, list, "Check whether the destination is down. Retries are automatic."),
  ];
}

/** @param {Partial<Schema<"Stats">["requests"]>} counts */
function requestAlerts({ uncertain = 0, retrying = 0 }) {
  const list = "/messages?kind=request&state";
  const unknown = ["request of a flow has an unknown outcome", "requests of flows have unknown outcomes"];
  const waiting = ["request of a flow is waiting to be retried", "requests of flows are waiting to be retried"];
  return [
    ...countAlert("uncertain", uncertain, unknown, list, "Check with the API, then resolve each request."),
    ...countAlert("retrying", retrying, waiting, list, "Check whether the API is down. Retries are automatic."),
  ];
}

/**
 * @param {Partial<Schema<"Stats">["runs"]>} counts
 * @param {Reply<"GET", "/api/v1/runs">} failures
 */
function runAlerts({ retrying = 0, failed: total }, { items, next }) {
  const list = "/runs?status";
  // A tenant's token gets no statistics, and has only the first page of the list.
  const failed = total ?? items.length;
  const isPartial = total === undefined && next;
  const ended = isPartial
    ? ["or more runs have failed", "or more runs have failed"]
    : ["run has failed", "runs have failed"];
  const waiting = ["run is waiting to be retried", "runs are waiting to be retried"];
  return [
    ...countAlert("failed", failed, ended, list, "Inspect the failure, fix the cause, then replay."),
    ...countAlert("retrying", retrying, waiting, list, "Inspect the failures before the retries run out."),
  ];
}

/** @param {number} held */
function heldAlerts(held) {
  if (held === 0) return [];
  const text = `${plural(held, "queued run is", "queued runs are")} held.`;
  const hint = "Their tenant is not active or is over its quota, or an operator has to release them.";
  return [{ tone: "warn", label: "held", text, href: "#/runs?status=queued", hint }];
}

/** What waits while a tenant is in each state. */
export const HELD_BY_STATE = {
  suspended: "its messages, requests, timers and schedules are held",
  disabled: "its webhooks and tokens are refused, and all its work is held",
};

/** Reports a page of tenants that are all in one state. @param {Reply<"GET", "/api/v1/tenants">} page */
function tenantAlerts({ items, next }) {
  const state = items[0]?.state;
  if (!Object.hasOwn(HELD_BY_STATE, state)) return [];
  const alert = (text, href) => ({ tone: stateTone(state), label: state, text, href, hint: null });
  return [
    ...items.map(({ name }) => alert(`Tenant ${name} is ${state}: ${HELD_BY_STATE[state]}.`, `#/tenants/${name}`)),
    ...(next ? [alert(`More tenants are ${state}.`, `#/tenants?state=${state}`)] : []),
  ];
}

/** Returns one failing lane of each connection, because its lanes share their error. @param {Schema<"Lanes">} lanes */
export function failingLanes({ items }) {
  const failing = items.filter((lane) => lane.health === "failing");
  const groups = Map.groupBy(failing, (lane) => `${lane.tenant}/${lane.destination}@${lane.connection}`);
  return [...groups.values()].map(([first]) => first);
}

/** Says why a lane is failing. @param {Schema<"LaneView">} lane */
export function failureCause({ last_error: error, blocked_by: reason }) {
  if (error) return `${error.message} (${relative(error.at)})`;
  return reason === "capability" ? "This host cannot call the destination." : "Its writes keep failing.";
}

/** @param {Schema<"LaneView">} lane */
function laneAlert(lane) {
  const text = `Delivery to ${lane.tenant}/${lane.destination} is failing.`;
  return { tone: "bad", label: "failing", text, href: laneHref(lane), hint: failureCause(lane) };
}

/** @param {Schema<"Credential">} credential */
function needsAttention({ state, error }) {
  // `disconnecting` means that the credential's tokens are being revoked, which is a problem only if it fails.
  return state === "disconnecting" ? Boolean(error) : state !== "ready";
}

/** @param {Schema<"Credential">} credential */
function credentialAlert({ name, tenant, state, error, app }) {
  const text = `Credential ${tenant ? `${tenant}/` : ""}${name} is not ready.`;
  return { tone: stateTone(state), label: state, text, href: app ? "#/apps" : "#/credentials", hint: error };
}

/** @param {Reply<"GET", "/api/v1/connections">} rejected */
function connectionAlerts({ items, next }) {
  const phrases = next
    ? ["or more connections are rejected", "or more connections are rejected"]
    : ["connection is rejected", "connections are rejected"];
  return countAlert("rejected", items.length, phrases, "/connections?status", "Ask the customers to reconnect.");
}

/** @param {Schema<"GateStatus">} gate */
function gateAlert(gate) {
  const target = gate.tenant ? `${gate.tenant}/${gate.destination}` : gate.destination;
  const reason = gate.reason ? `: ${gate.reason}` : "";
  return {
    tone: gate.gate === "closed" ? "bad" : "warn",
    label: gate.gate,
    text: `${target}, since ${relative(gate.changed_at)}${reason}`,
    href: laneHref(gate),
    hint: "Resume the lane to continue delivery.",
  };
}

function laneHref({ tenant, destination }) {
  return `#/operations?${new URLSearchParams({ ...(tenant ? { tenant } : {}), destination })}`;
}

/** Truncates a list of alerts and appends one that counts the rest. */
function truncate(items, kind) {
  if (items.length <= ALERTS_PER_KIND_MAX) return items;
  const next = items[ALERTS_PER_KIND_MAX];
  const text = `${count(items.length - ALERTS_PER_KIND_MAX)} more ${kind}.`;
  const rest = { ...next, text, href: next.href.split("?")[0] };
  return [...items.slice(0, ALERTS_PER_KIND_MAX), rest];
}
