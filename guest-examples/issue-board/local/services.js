// Starts and stops the programs of `start.js`, on free ports and with their files in a temporary directory.
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { chmodSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

const READY_MS_MAX = 120_000;

export const directory = mkdtempSync(join(tmpdir(), "forebay-example-"));
// PostgreSQL may run as another user.
chmodSync(directory, 0o711);

/** Your own variables could point to another host or database. */
export const inherited = Object.fromEntries(
  Object.entries(process.env).filter(([name]) => !/^FOREBAY_(?!GUEST_)/.test(name)),
);

const children = [];
let isStopping = false;

/** Returns `count` different ports that nobody listens on. */
export async function findPorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

/** Runs a program to its end, and returns its output. */
export async function run(program, args, options) {
  const result = promisify(execFile)(program, args, options);
  children.push({ child: result.child, signal: "SIGTERM" });
  return (await result).stdout.trim();
}

/** Starts a server, and returns it once `check` no longer throws. If it exits without a `kill`, everything stops. */
export async function serve(name, program, args, { check, signal = "SIGTERM", ...options }) {
  const log = join(directory, `${name}.log`);
  const file = openSync(log, "w");
  // In a process group of its own, it does not see Ctrl-C, and `stop` can keep the order.
  const child = spawn(program, args, { stdio: ["ignore", file, file], detached: true, ...options });
  children.push({ child, signal });
  child.on("error", stop).on("exit", () => child.killed || stop(`${name} has exited:\n${readFileSync(log)}`));
  const deadline = Date.now() + READY_MS_MAX;
  while (!(await check().then(() => true, () => false))) {
    if (Date.now() > deadline) throw new Error(`${name} has not started:\n${readFileSync(log)}`);
    await setTimeout(100);
  }
  return child;
}

/** Returns a `check` that passes once `url` answers with a success. */
export const answers = (url) => async () => {
  const response = await fetch(url);
  if (!response.ok) throw new Error(`${url}: ${response.status}`);
};

/** Stops all programs, the latest first, deletes their files and exits. */
export async function stop(error) {
  if (isStopping) return;
  isStopping = true;
  if (error) console.error(error);
  while (children.length > 0) {
    const { child, signal } = children.pop();
    if (child.pid && child.kill(signal)) await once(child, "exit");
  }
  rmSync(directory, { recursive: true, force: true });
  process.exit(error ? 1 : 0);
}
