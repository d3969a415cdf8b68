// Does what a page tells its reader to do. README.md describes the markers.

import { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { delimiter, dirname, join, resolve } from "node:path";

import { parse } from "./markdown.js";
import { Terminal, poll, splitCommands } from "./terminal.js";

/** The ports that pages use: for webhooks, for the admin API and for a receiver. */
const PAGE_PORTS = [8080, 8081, 9000];
/** Above the ports of the Rust tests, and below the ephemeral ports of Linux and macOS. */
const PRIVATE_PORTS = { start: 30_720, end: 32_768 };
/** Stands for the last ID with this prefix that some shown output has matched, such as `evt_…`. */
const ID_PLACEHOLDER = "\\b[a-z]{3}_…";
/** The markers that apply to the next block. */
const BLOCK_MARKERS = ["edit", "file", "install", "output", "retry", "skip", "terminal"];

/**
 * Follows a page in a new temporary directory, and throws at the first step that does not work as the page says.
 *
 * With `binary`, that file is `forebay`, and the page's installation is skipped. `timeoutMs` applies to each step.
 */
export async function follow({ path, text }, { binary, log = console.log, timeoutMs = 300_000 }) {
  const steps = plan(text);
  const reader = new Reader(await reservePorts(), binary, timeoutMs);
  const start = performance.now();
  reader.log = (action, since) => {
    const [total, own] = [start, since].map((time) => ((performance.now() - time) / 1000).toFixed(1));
    log(`${total.padStart(6)} s ${`+${own}`.padStart(6)}  ${action.replaceAll("\n", `\n${" ".repeat(19)}`)}`);
  };
  try {
    for (const [index, step] of steps.entries()) {
      await reader.perform(step, steps[index + 1]).catch((error) => {
        throw new Error(`${path}:${step.line}: ${error.message}${reader.describeTerminals()}`);
      });
    }
    reader.log(`followed ${path}`, start);
  } finally {
    await reader.leave();
  }
}

/** Returns the steps between `follow` and `end`: markers, with their blocks, and other `sh` blocks as `run`. */
function plan(page) {
  const steps = [];
  let isFollowed = false;
  const items = parse(page);
  for (let item; (item = items.shift());) {
    if (item.marker === "follow" || item.marker === "end") {
      isFollowed = item.marker === "follow";
    } else if (isFollowed && BLOCK_MARKERS.includes(item.marker)) {
      const block = items.shift();
      if (block?.line !== item.line + 1 || block.marker) throw new Error(`line ${item.line}: no block follows`);
      steps.push({ ...block, ...item });
    } else if (isFollowed && (item.marker || item.language === "sh")) {
      steps.push({ marker: "run", ...item });
    }
  }
  if (steps.length === 0) throw new Error("the page has nothing to follow");
  return steps;
}

/** Finds free ports for the page. The port before them stays bound, which keeps other readers away. */
async function reservePorts() {
  const listen = (port) =>
    new Promise((done) => {
      const server = createServer().on("error", () => done(undefined));
      server.listen(port, "127.0.0.1", () => done(server));
    });
  const close = (server) => server && new Promise((done) => server.close(done));
  for (let first = PRIVATE_PORTS.start; first < PRIVATE_PORTS.end; first += PAGE_PORTS.length + 1) {
    const lock = await listen(first);
    if (!lock) continue;
    const ports = PAGE_PORTS.map((_, index) => first + 1 + index);
    const probes = await Promise.all(ports.map(listen));
    await Promise.all(probes.map(close));
    if (probes.every(Boolean)) return { ports, release: () => close(lock) };
    await close(lock);
  }
  throw new Error("no free ports");
}

const escape = (text) => text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");

class Reader {
  #directory = mkdtempSync(join(tmpdir(), "forebay-docs-"));
  /** The terminals of long-running commands, by name. */
  #terminals = new Map();
  /** The value that each placeholder has matched last, or `undefined` if it is only declared. */
  #values = new Map();
  /** What the last block of commands has printed. */
  #printed = "";
  #reservation;
  #binary;
  #timeoutMs;
  #env;
  #shell;

  constructor(reservation, binary, timeoutMs) {
    this.#reservation = reservation;
    this.#binary = binary;
    this.#timeoutMs = timeoutMs;
    const [intake, admin] = reservation.ports.map((port) => `127.0.0.1:${port}`);
    const [bin, cwd] = ["bin", "home"].map((name) => join(this.#directory, name));
    [bin, cwd].forEach((directory) => mkdirSync(directory));
    if (binary) symlinkSync(resolve(binary), join(bin, "forebay"));
    // Without a real terminal, curl would mix a progress meter into its output.
    writeFileSync(join(this.#directory, ".curlrc"), "silent\nshow-error\n");
    this.#env = {
      ...process.env,
      PATH: bin + delimiter + process.env.PATH,
      CURL_HOME: this.#directory,
      FOREBAY_INTAKE_LISTEN: intake,
      FOREBAY_ADMIN_LISTEN: admin,
      FOREBAY_ADMIN_URL: `http://${admin}`,
    };
    this.#shell = new Terminal({ cwd, env: this.#env });
    process.on("exit", this.#cleanUp);
  }

  async perform({ marker, argument, text }, next) {
    const start = performance.now();
    switch (marker) {
      case "run":
        return this.#run(text);
      case "retry":
        return this.#retry(text, next?.marker === "output" && !next.argument ? next.text : "");
      case "install":
        return this.#binary ? undefined : this.#install(text);
      case "terminal":
        await this.#start(argument, text);
        return this.log(`[${argument}] $ ${text.trimEnd()}`, start);
      case "interrupt":
        if (!this.#terminal(argument).isRunning) throw new Error(`\`${argument}\` has already exited`);
        this.#terminal(argument).signal("SIGINT");
        await this.#awaitExit(argument);
        return this.log(`[${argument}] Ctrl-C`, start);
      case "file":
        this.#write(argument, this.#localize(text));
        return this.log(`write ${argument}`, start);
      case "edit":
        this.#edit(argument, this.#localize(text));
        return this.log(`edit ${argument}`, start);
      case "output":
        if (argument) await this.#awaitOutput(argument, text);
        else if (!this.#match(text, this.#printed)) throw mismatch(text, this.#printed);
        return this.log(
          `${argument ? `[${argument}] ` : ""}printed ${text.trimEnd().split("\n").at(-1).trim()}`,
          start,
        );
      case "placeholder":
        return this.#values.set(argument, undefined);
      case "skip":
        return;
      default:
        throw new Error(`unknown marker \`${marker}\``);
    }
  }

  async #run(script) {
    this.#printed = "";
    for (const command of splitCommands(script)) {
      const start = performance.now();
      const { status, output } = await this.#shell.run(this.#fill(command), this.#timeoutMs);
      this.log(`$ ${command}`, start);
      if (status !== 0) throw new Error(`\`${command}\` exited with ${status}:\n${output}`);
      this.#printed += output;
    }
  }

  /** Repeats a block until it succeeds and prints what is expected. */
  async #retry(script, expected) {
    const start = performance.now();
    const command = splitCommands(this.#fill(script))
      .map((line) => `{ ${line}\n}`)
      .join(" && ");
    const attempt = async () => {
      const { status, output } = await this.#shell.run(command, this.#timeoutMs);
      this.#printed = output;
      return status === 0 && this.#match(expected, output);
    };
    if (!(await poll(this.#timeoutMs, attempt))) throw mismatch(expected || "exit status 0\n", this.#printed);
    this.log(`$ ${script.trimEnd()}`, start);
  }

  /** Runs a block in the directory in which this program was started, where the packages are. */
  async #install(script) {
    await this.#shell.run(`cd '${process.cwd().replaceAll("'", "'\\''")}'`, this.#timeoutMs);
    await this.#run(script);
    await this.#shell.run('cd "$OLDPWD"', this.#timeoutMs);
  }

  async #start(name, script) {
    if (this.#terminals.has(name)) await this.#awaitExit(name);
    this.#terminals.set(name, new Terminal({ cwd: this.#shell.cwd, env: this.#env, script: this.#fill(script) }));
  }

  #terminal(name) {
    if (!this.#terminals.has(name)) throw new Error(`there is no terminal \`${name}\``);
    return this.#terminals.get(name);
  }

  async #awaitExit(name) {
    const hasExited = await poll(this.#timeoutMs, () => !this.#terminal(name).isRunning);
    if (!hasExited) throw new Error(`\`${name}\` is still running`);
  }

  async #awaitOutput(name, expected) {
    const terminal = this.#terminal(name);
    await poll(this.#timeoutMs, () => !terminal.isRunning || this.#match(expected, terminal.output, "\n"));
    const match = this.#match(expected, terminal.output, "\n");
    if (!match) throw mismatch(expected, terminal.output);
    terminal.consume(match[0].length);
  }

  /** Matches the start of `output` with the lines that the page shows, and remembers the values of placeholders. */
  #match(expected, output, lineEnd = "(?:\n|$)") {
    const names = [];
    const toPattern = (part, index) => {
      if (index % 2 === 0) return part.split("…").map(escape).join(".*").replace(/ +/g, " +");
      names.push(part);
      return part.endsWith("…") ? `(${part.slice(0, -1)}\\w+)` : "([\\w.]+)";
    };
    const lines = this.#localize(expected)
      .split("\n")
      .map((line) => line.trim())
      .filter(Boolean);
    const patterns = lines.map((line) =>
      line === "…" ? "(?:.*\n)*?" : `\\s*${line.split(this.#placeholders()).map(toPattern).join("")} *${lineEnd}`,
    );
    const match = output.match(new RegExp(`^${patterns.join("")}`));
    if (match) names.forEach((name, index) => this.#values.set(name, match[index + 1]));
    return match;
  }

  #placeholders() {
    const declared = [...this.#values.keys()].filter((name) => !name.endsWith("…"));
    return new RegExp(`(${[ID_PLACEHOLDER, ...declared.map((name) => `\\b${escape(name)}\\b`)].join("|")})`, "g");
  }

  /** Replaces the ports and the placeholders in a command. */
  #fill(command) {
    return this.#localize(command).replace(this.#placeholders(), (name) => {
      if (!this.#values.get(name)) throw new Error(`no output that the page shows has given \`${name}\` a value`);
      return this.#values.get(name);
    });
  }

  #localize(text) {
    const ports = new RegExp(`\\b(${PAGE_PORTS.join("|")})\\b`, "g");
    return text.replace(ports, (port) => this.#reservation.ports[PAGE_PORTS.indexOf(Number(port))]);
  }

  #write(path, text) {
    const file = resolve(this.#shell.cwd, path);
    mkdirSync(dirname(file), { recursive: true });
    writeFileSync(file, text);
  }

  /** Applies the lines of a diff, each of which starts with `-`, `+` or a space. */
  #edit(path, diff) {
    const without = (sign) => diff.replace(new RegExp(`^\\${sign}.*\n`, "gm"), "").replace(/^./gm, "");
    const parts = readFileSync(resolve(this.#shell.cwd, path), "utf8").split(without("+"));
    if (parts.length !== 2) throw new Error(`the diff applies to ${parts.length - 1} places in ${path}`);
    this.#write(path, parts.join(without("-")));
  }

  describeTerminals() {
    const describe = ([name, { output }]) => (output ? `\n--- the terminal \`${name}\` ends with:\n${output}` : "");
    return Array.from(this.#terminals, describe).join("");
  }

  async leave() {
    const terminals = [this.#shell, ...this.#terminals.values()];
    terminals.forEach((terminal) => terminal.signal("SIGKILL"));
    await poll(this.#timeoutMs, () => terminals.every((terminal) => !terminal.isRunning));
    this.#cleanUp();
    process.off("exit", this.#cleanUp);
    await this.#reservation.release();
  }

  #cleanUp = () => {
    [this.#shell, ...this.#terminals.values()].forEach((terminal) => terminal.signal("SIGKILL"));
    rmSync(this.#directory, { recursive: true, force: true, maxRetries: 5 });
  };
}

function mismatch(expected, output) {
  return new Error(`the page shows:\n${expected}--- but the output is:\n${output}`);
}

// The terminals do not get the signals of this process, so it has to run its exit handlers.
for (const signal of ["SIGHUP", "SIGINT", "SIGTERM"]) process.on(signal, () => process.exit(1));
