// Packages a binary for this machine: an archive, three npm packages and their checksums. The same binary, sources and
// tools give the same bytes.
//
//   node package.mjs BINARY OUTPUT_DIRECTORY
//
// GLIBC_MAX fails the build if the binary needs a newer glibc than that. REPOSITORY_URL is recorded in the npm
// packages, which their provenance requires.
//
// glibc is linked dynamically, so that host names resolve as they do for other programs. The binary itself is not
// reproducible, because it contains paths of the machine that built it.
//
// The npm packages contain the binary and have no install script, so they install behind a registry mirror and with
// scripts disabled, and a lock file covers them. That rules out cargo-dist, whose package downloads the binary from the
// release page.

import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import * as fs from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join, resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

import { notices } from "./notices.mjs";

const PLATFORMS = ["darwin-arm64", "darwin-x64", "linux-arm64", "linux-x64"];
/** The shared libraries that every system of a platform has. */
const SYSTEM_LIBRARY = {
  linux: /^(ld-linux-.*|lib(c|dl|gcc_s|m|pthread|rt))\.so\.\d+$/,
  darwin: /^\/(usr\/lib|System\/Library)\//,
};
const COMPLETIONS = {
  bash: "bash-completion/completions/forebay",
  fish: "fish/vendor_completions.d/forebay.fish",
  zsh: "zsh/site-functions/_forebay",
};

const root = fileURLToPath(new URL("../../..", import.meta.url));
const platform = `${process.platform}-${process.arch}`;

function fail(message) {
  console.error(`dist: ${message}`);
  process.exit(1);
}

function run(program, args, options) {
  return execFileSync(program, args, { encoding: "utf8", stdio: ["pipe", "pipe", "inherit"], ...options });
}

const captures = (text, pattern) => Array.from(text.matchAll(pattern), (match) => match[1]);
const compareVersions = (a, b) => a.localeCompare(b, "en", { numeric: true });

function write(path, contents) {
  fs.mkdirSync(dirname(path), { recursive: true });
  fs.writeFileSync(path, contents);
}

const copy = (source, path) => fs.cpSync(resolve(root, source), path, { recursive: true, dereference: true });

/** Checks that `binary` needs only the system's libraries. On Linux, returns the oldest glibc that can run it. */
function checkLinking(binary) {
  const isLinux = process.platform === "linux";
  const headers = isLinux ? run("objdump", ["-p", binary]) : run("otool", ["-L", binary]);
  const libraries = captures(headers, isLinux ? /^ +NEEDED +(.+)$/gm : /^\t(.+) \(compatibility/gm);
  const foreign = libraries.filter((library) => !SYSTEM_LIBRARY[process.platform].test(library));
  if (foreign.length > 0) {
    fail(
      `${binary} is not self-contained: it needs ${foreign.join(", ")}. Make a release build without ` +
        "ROCKSDB_LIB_DIR or ROCKSDB_COMPILE, with libstdc++.a installed (libstdc++-static on Fedora and RHEL)",
    );
  }
  if (!isLinux) return undefined;

  const glibc = captures(headers, /\bGLIBC_([\d.]+)$/gm).sort(compareVersions).at(-1);
  if (!glibc) fail(`${binary} is not linked against glibc, which the Linux packages are for`);
  const { GLIBC_MAX } = process.env;
  if (GLIBC_MAX && compareVersions(glibc, GLIBC_MAX) > 0) {
    fail(`${binary} needs glibc ${glibc}, but GLIBC_MAX is ${GLIBC_MAX}: build it on an older system`);
  }
  return glibc;
}

/** Returns the time of the archive's files, in seconds. */
function sourceTime() {
  if (process.env.SOURCE_DATE_EPOCH) return Number(process.env.SOURCE_DATE_EPOCH);
  try {
    return Number(run("git", ["log", "-1", "--format=%ct"], { cwd: root, stdio: "pipe" }));
  } catch {
    // The sources are not a Git checkout.
    return Date.UTC(1980, 0) / 1000;
  }
}

/** Removes the differences that the clock and the umask make. Returns all paths in `directory`, sorted. */
function normalize(directory) {
  const time = sourceTime();
  const names = ["", ...fs.readdirSync(directory, { recursive: true }).sort()];
  for (const name of names) {
    const path = join(directory, name);
    fs.chmodSync(path, name === "bin/forebay" || fs.statSync(path).isDirectory() ? 0o755 : 0o644);
    fs.utimesSync(path, time, time);
  }
  return names;
}

/** Writes the archive, which has the layout of an installation prefix. Returns its name. */
function packArchive({ binary, version, thirdParty, staging, output }) {
  const name = `forebay-${version}-${platform}`;
  const prefix = join(staging, name);
  copy(binary, join(prefix, "bin/forebay"));
  if (process.platform === "linux") copy("host/deploy/systemd", join(prefix, "lib/systemd/system"));
  for (const [shell, path] of Object.entries(COMPLETIONS)) {
    write(join(prefix, "share", path), run(binary, ["completions", shell], { maxBuffer: Infinity }));
  }
  const shared = join(prefix, "share/forebay");
  write(join(shared, "THIRD-PARTY-NOTICES"), thirdParty);
  for (const file of ["CHANGELOG.md", "LICENSE"]) copy(file, join(shared, file));
  for (const file of ["forebay.toml", "helm", "monitoring"]) copy(`host/deploy/${file}`, join(shared, file));

  const input = normalize(prefix).map((path) => `${join(name, path)}\n`).join("");
  // GNU tar and that of macOS have different options for the owner. COPYFILE_DISABLE omits extended attributes.
  const isGnu = run("tar", ["--version"]).includes("GNU");
  const owner = isGnu ? ["--owner", "0", "--group", "0"] : ["--uid", "0", "--gid", "0"];
  const args = ["-cf", "archive.tar", "--format", "ustar", "--numeric-owner", ...owner, "--no-recursion", "-T", "-"];
  run("tar", args, { cwd: staging, input, env: { ...process.env, COPYFILE_DISABLE: "1" } });
  write(join(output, `${name}.tar.gz`), gzipSync(fs.readFileSync(join(staging, "archive.tar"))));
  return `${name}.tar.gz`;
}

/** Completes the npm package in `directory` and packs it. Returns the name of the tarball. */
function packNpm(directory, manifest, { version, output }) {
  const { REPOSITORY_URL } = process.env;
  const repository = REPOSITORY_URL ? { type: "git", url: `git+${REPOSITORY_URL}.git` } : undefined;
  const complete = { name: manifest.name, version, license: "Apache-2.0", ...manifest, repository };
  write(join(directory, "package.json"), `${JSON.stringify(complete, null, 2)}\n`);
  copy("LICENSE", join(directory, "LICENSE"));
  normalize(directory);
  return run("npm", ["pack", "--loglevel=error", "--pack-destination", output], { cwd: directory }).trim();
}

function packLauncher(build) {
  const directory = join(build.staging, "launcher");
  copy("host/deploy/dist/launcher", directory);
  const manifest = {
    name: "forebay",
    description: "Receives webhooks, and runs durable connectors on them.",
    keywords: ["webhooks", "durable", "workflow", "connector"],
    bin: { forebay: "bin/forebay" },
    engines: { node: ">=26" },
    // Windows could not even start the launcher to hear that it is unsupported.
    os: ["!win32"],
    optionalDependencies: Object.fromEntries(PLATFORMS.map((platform) => [`forebay-${platform}`, build.version])),
  };
  return packNpm(directory, manifest, build);
}

function packPlatform(build) {
  const directory = join(build.staging, "platform");
  const name = `forebay-${platform}`;
  const description = `The Forebay binary for ${platform}. Install \`forebay\` instead of this package.`;
  copy(build.binary, join(directory, "bin/forebay"));
  write(join(directory, "THIRD-PARTY-NOTICES"), build.thirdParty);
  write(join(directory, "README.md"), `# ${name}\n\n${description}\n`);
  const manifest = {
    name,
    description,
    os: [process.platform],
    cpu: [process.arch],
    // The launcher reads `glibc`.
    ...(build.glibc && { libc: ["glibc"], glibc: build.glibc }),
    // Keeps Yarn from leaving the binary in a zip file.
    preferUnplugged: true,
  };
  return packNpm(directory, manifest, build);
}

/** Compiles a copy of the SDK, so that no stale output of the working tree is packed. */
function packSdk(build) {
  const directory = join(build.staging, "sdk");
  for (const file of ["package.json", "package-lock.json", "tsconfig.json", "README.md", "src", "client"]) {
    copy(`sdk/typescript/${file}`, join(directory, file));
  }
  const { scripts, devDependencies, ...manifest } = JSON.parse(fs.readFileSync(join(directory, "package.json")));
  if (manifest.version !== build.version) {
    fail(`the binary is version ${build.version}, but sdk/typescript/package.json has ${manifest.version}`);
  }
  const install = ["ci", "--include=dev", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"];
  run("npm", [...install, "--loglevel=error"], { cwd: directory });
  run("npm", ["run", "--silent", "build"], { cwd: directory, stdio: "inherit" });
  fs.rmSync(join(directory, "node_modules"), { recursive: true });
  return packNpm(directory, manifest, build);
}

if (process.argv.length !== 4) fail("usage: node package.mjs BINARY OUTPUT_DIRECTORY");
if (parseInt(process.versions.node) < 26) fail(`this needs Node.js 26 or newer, not ${process.versions.node}`);
if (!PLATFORMS.includes(platform)) fail(`there are no packages for ${platform}: use \`make install\``);
const [binary, output] = process.argv.slice(2).map((path) => resolve(path));
const glibc = checkLinking(binary);
const version = run(binary, ["--version"]).trim().split(" ").at(-1);
const staging = fs.mkdtempSync(join(tmpdir(), "forebay-dist-"));
process.on("exit", () => fs.rmSync(staging, { recursive: true }));

// `npm install *.tgz` must not find the packages of an earlier version.
fs.mkdirSync(output, { recursive: true });
for (const name of fs.readdirSync(output).filter((name) => /^(forebay-.*\.(tgz|tar\.gz)|SHA256SUMS)$/.test(name))) {
  fs.rmSync(join(output, name));
}

const build = { binary, version, glibc, thirdParty: notices(), staging, output };
let checksums = "";
for (const pack of [packArchive, packLauncher, packPlatform, packSdk]) {
  const name = pack(build);
  const bytes = fs.readFileSync(join(output, name));
  checksums += `${createHash("sha256").update(bytes).digest("hex")}  ${name}\n`;
  console.log(`${join(output, name)} (${Math.ceil(bytes.length / 1024).toLocaleString("en")} KiB)`);
}
write(join(output, "SHA256SUMS"), checksums);
if (glibc) console.log(`The binary needs glibc ${glibc} or newer.`);
