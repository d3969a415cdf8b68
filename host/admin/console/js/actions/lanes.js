// Buttons that pause, close and resume lanes, by setting their gates.
//
// A *lane* is the queue of one tenant's messages to one destination. Targets are named as in the CLI:
// TENANT/DESTINATION, or DESTINATION for all tenants. Each button takes the `gates` that its page shows, and changes
// nothing if its own has been set otherwise since.

import { post } from "../api.js";
import { badge } from "../components.js";
import { h } from "../dom.js";
import { tenantField } from "../fields.js";
import { ownTenant } from "../session.js";
import { actionButton, shellQuote } from "./common.js";

/** @param {{ tenant?: string | null, destination: string }} target */
const laneName = ({ tenant, destination }) => (tenant ? `${tenant}/${destination}` : destination);
const describeTarget = ({ tenant, destination }) =>
  tenant ? `from tenant ${tenant} to ${destination}` : `from all tenants to ${destination}`;

/** Formats the `--reason` flag, quoted for a POSIX shell. */
const reasonFlag = (reason) => (reason ? ` --reason ${shellQuote(reason)}` : "");

/**
 * Returns the gate of `target` itself, unless that is open.
 * @param {{ tenant?: string | null, destination: string }} target
 * @param {Schema<"GateStatus">[]} gates
 */
const gateOf = ({ tenant, destination }, gates) =>
  gates.find((gate) => gate.destination === destination && gate.tenant === (tenant || null));

/**
 * A tenant's token may set only the gates of its own destinations, and none once an operator has set one.
 * @param {Schema<"GateStatus">[]} gates
 */
export const maySetGates = (destination, gates) =>
  !ownTenant() ||
  (destination.startsWith(`${ownTenant()}.`) &&
    !gates.some((gate) => gate.destination === destination && gate.by_operator));

function setCommand(target, gates, gate, reason) {
  const expected = `--expected-gate ${gateOf(target, gates)?.gate ?? "open"}`;
  return `forebay lane set ${laneName(target)} ${gate}${gate === "open" ? "" : reasonFlag(reason)} ${expected}`;
}

async function submitGate({ destination, tenant }, gates, gate, reason) {
  const shown = gateOf({ destination, tenant }, gates);
  const result = await post(
    "/api/v1/lanes/gate",
    { expected_gate: shown?.gate ?? "open", expected_changed_at: shown?.changed_at },
    { destination, tenant: tenant || undefined, gate, reason: reason?.trim() || undefined },
  );
  return [
    h("p", null, `The gate of ${laneName(result)} is `, badge(result.gate), ". All hosts apply it within a second."),
    result.notes?.map((note) => h("p", null, h("strong", null, `Note: ${note}.`))),
  ];
}

function setGate(target, gates, gate, text, kind, effect) {
  if (!maySetGates(target.destination, gates)) return null;
  const withReason = gate !== "open";
  return actionButton(`${text}…`, kind, {
    operation: "set_gate",
    title: `${text} ${laneName(target)}`,
    paragraphs: [`Applies to all lanes ${describeTarget(target)}. ${effect}`],
    fields: withReason ? [{ name: "reason", label: "Reason", hint: "Shown with the gate." }] : [],
    command: ({ reason }) => setCommand(target, gates, gate, reason),
    run: ({ reason }) => submitGate(target, gates, gate, reason),
  });
}

/** Returns the button that pauses a lane. */
export function pauseLane(target, gates) {
  return setGate(
    target,
    gates,
    "paused",
    "Pause",
    "primary",
    "Nothing is sent until they are resumed. Pending messages are retained and can still be cancelled or expire.",
  );
}

/** Returns the button that closes a lane. */
export function closeLane(target, gates) {
  return setGate(
    target,
    gates,
    "closed",
    "Close",
    "danger",
    "Delivery stops. Pending messages remain visible, and resuming reopens the lanes.",
  );
}

/** Returns the button that resumes a lane. */
export function resumeLane(target, gates, text = "Resume") {
  const exception = target.tenant ? "" : ", except for tenants that have a gate of their own";
  return setGate(target, gates, "open", text, "primary", `Delivery of due messages resumes${exception}.`);
}

/** Returns the button that sets the gate of any destination, for one tenant or for all. */
export function setAnyGate(gates) {
  const target = (values) => ({
    tenant: values.tenant.trim(),
    destination: values.destination.trim() || "DESTINATION",
  });
  return actionButton("Set a gate…", "primary", {
    operation: "set_gate",
    title: "Set the gate of a destination",
    paragraphs: [
      "All hosts apply the gate within a second, and it persists across restarts. In-flight attempts still complete.",
    ],
    fields: [
      { name: "destination", label: "Destination", required: true, hint: ownTenant() && `Named ${ownTenant()}.NAME.` },
      tenantField("", "Leave empty for all tenants."),
      {
        name: "gate",
        label: "Gate",
        value: "paused",
        options: [
          ["paused", "Paused: suspend delivery temporarily"],
          ["closed", "Closed: stop delivery"],
          ["open", "Open: deliver due messages"],
        ],
      },
      { name: "reason", label: "Reason", hint: "Shown with the gate." },
    ],
    command: (values) => setCommand(target(values), gates, values.gate, values.reason),
    run: ({ destination, tenant, gate, reason }) =>
      submitGate({ destination: destination.trim(), tenant: tenant.trim() }, gates, gate, reason),
  });
}
