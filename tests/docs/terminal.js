// The terminals in which a reader types commands.

import { spawn, spawnSync } from "node:child_process";
import { setTimeout as sleep } from "node:timers/promises";
import { stripVTControlCharacters } from "node:util";

const POLL_INTERVAL_MS = 20;
/** Ends the output of a command, and is followed by its exit status and the shell's directory. */
const END_OF_COMMAND = /\x1e(\d+) (.*)\n/;

/** Calls `attempt` until it returns something truthy, and returns that. Returns `undefined` after the timeout. */
export async function poll(timeoutMs, attempt) {
  for (const deadline = performance.now() + timeoutMs; performance.now() < deadline; await sleep(POLL_INTERVAL_MS)) {
    const result = await attempt();
    if (result) return result;
  }
}

/** Splits a script into commands, each of which ends at the first line at which Bash finds it complete. */
export function splitCommands(script) {
  const commands = [];
  let pending = "";
  for (const line of script.trimEnd().split("\n")) {
    pending += `${line}\n`;
    if (line.endsWith("\\")) continue;
    // An open here-document is only a warning, and not even that in Bash 3, so a stray parenthesis must also fail.
    const parses = (text) => spawnSync("bash", ["-n", "-c", text]).status === 0;
    if (!parses(pending) || parses(`${pending})`)) continue;
    if (!/^\s*(#.*)?\s*$/.test(pending)) commands.push(pending.trimEnd());
    pending = "";
  }
  if (pending) throw new Error(`incomplete command: ${pending}`);
  return commands;
}

/** A Bash process in a process group of its own, with everything that it has printed. */
export class Terminal {
  #child;
  #output = "";
  isRunning = true;

  /** Runs `script`, or without one, waits for calls of `run`. */
  constructor({ cwd, env, script = "" }) {
    this.cwd = cwd;
    this.#child = spawn("bash", ["-o", "pipefail"], { cwd, env, detached: true });
    this.#child.stdout.setEncoding("utf8").on("data", (text) => (this.#output += text));
    this.#child.on("close", () => (this.isRunning = false));
    // A write to a shell that has exited is noticed through `isRunning`.
    this.#child.stdin.on("error", () => {});
    this.#child.stdin.write("exec 2>&1\n");
    if (script) this.#child.stdin.end(`{ ${script}\n} </dev/null\n`);
  }

  /** What has been printed and not yet consumed. */
  get output() {
    return stripVTControlCharacters(this.#output);
  }

  consume(length) {
    this.#output = this.output.slice(length);
  }

  /** Runs a command to its end, and returns its `status` and `output`. */
  async run(command, timeoutMs) {
    this.#child.stdin.write(`{ ${command}\n} </dev/null; printf '\\036%s %s\\n' "$?" "$PWD"\n`);
    await poll(timeoutMs, () => END_OF_COMMAND.test(this.#output) || !this.isRunning);
    const end = this.output.match(END_OF_COMMAND);
    if (!end) throw new Error(`the command did not return to the prompt. It printed:\n${this.output}`);
    const output = this.output.slice(0, end.index);
    this.consume(end.index + end[0].length);
    this.cwd = end[2];
    return { status: Number(end[1]), output };
  }

  /** Sends a signal to the shell and to everything that it has started. */
  signal(name) {
    try {
      if (this.isRunning) process.kill(-this.#child.pid, name);
    } catch (error) {
      // macOS reports EPERM if only zombies are left.
      if (error.code !== "ESRCH" && error.code !== "EPERM") throw error;
    }
  }
}
