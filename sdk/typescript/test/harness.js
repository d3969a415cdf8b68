// Lets a test define its connector inline, although flows run in the built pack.
//
// The pack contains the tests too. To find a connector, it runs the test again up to the `TestHost` that was given it,
// with the reports that the real test had received by then. A flow therefore sees the test's variables, but the test
// does not see what the flow does to them.

import { config } from "forebay-sdk";
import * as testing from "forebay-sdk/testing";

const { connection } = testing;

export const tests = new Map();
export const test = (name, body) => void tests.set(name, body);
export const event = (content, fields) =>
  testing.event(content, { trigger: "start", route: "main", sourceKey: "source", ...fields });

/** How far the test has come. */
const progress = { name: "", hosts: 0, reports: [] };
let onConnector = () => {};

export class TestHost extends testing.TestHost {
  constructor(connector, settings) {
    progress.hosts++;
    super({ ...settings, test: JSON.stringify(progress) });
    onConnector(connector);
  }
}

/** Runs a test, outside the pack. */
export function runTest(name) {
  const { call } = connection;
  progress.name = name;
  connection.call = (request) => {
    progress.reports.push(call(request));
    return progress.reports.at(-1);
  };
  return tests.get(name)();
}

/** Returns the connector of the current flow, inside the pack. */
export function findConnector() {
  const { name, hosts, reports } = JSON.parse(config.get("test"));
  connection.call = () => reports.shift() ?? { error: "the test has gone beyond its reports" };
  return new Promise((resolve, reject) => {
    onConnector = (connector) => progress.hosts === hosts && resolve(connector);
    tests.get(name)().catch(reject);
  });
}
