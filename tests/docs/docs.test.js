// Checks the documentation's examples, and that each check notices a planted error.
// `make test-tutorial` runs this.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { connect } from "node:net";
import { join, resolve } from "node:path";
import { describe, test } from "node:test";

import { RESULT, generate } from "./comparison.js";
import { checkRust, checkTypeScript } from "./compile.js";
import { checkExcerpts } from "./excerpts.js";
import { ROOT, pages, parse } from "./markdown.js";
import { follow } from "./reader.js";

const binary = resolve(ROOT, process.env.CARGO_TARGET_DIR ?? "target", "debug/forebay");
const read = (path) => readFileSync(join(ROOT, path), "utf8");
const block = (language, text, marker) => `${marker ? `<!-- ${marker} -->\n` : ""}\`\`\`${language}\n${text}\n\`\`\`\n`;

/** Compiles the pages together with wrong blocks, which must cause the only errors. */
async function assertCompiles(check, language, countMin, wrongBlocks) {
  const planted = wrongBlocks.map((text, index) => ({ path: `planted-${index}.md`, text: block(language, text) }));
  const { count, errors } = await check([...pages(), ...planted]);
  const hint = "a fragment may use only the names in tests/docs/given.*";
  assert.doesNotMatch(errors, /^(?!planted-)\S+\.(md|rs|ts)[:(]/m, `${errors}(${hint})`);
  for (const { path } of planted) assert.ok(errors.includes(path), `${path} has no error in:\n${errors}`);
  assert.ok(count >= countMin, `only ${count} blocks were found`);
}

describe("the documentation", { concurrency: 2 }, () => {
  const followed = pages().filter(({ text }) => parse(text).some(({ marker }) => marker === "follow"));
  assert.ok(followed.some(({ path }) => path === "docs/tutorial.md"));
  for (const page of followed.reverse()) {
    test(`${page.path} can be followed`, (t) => follow(page, { binary, log: (line) => t.diagnostic(line) }));
  }

  test("TypeScript blocks compile", () =>
    assertCompiles(checkTypeScript, "ts", 25, [
      'await ctx.waitFor("paid", id, { timeOut: days(1) });',
      "await stripe.refunds.make({});",
      'import { connector } from "forebay-sdk";\nexport default connector({ run: (ctx) => ctx.sleep(days(1)) });',
    ]));

  test("Rust blocks compile", () =>
    assertCompiles(checkRust, "rust", 10, [
      'crm.get("/users").parameter("a", "b").await?;',
      "async fn run(ctx: &Context) -> Result<(), Failure> {\n    ctx.sleep(1).await\n}",
    ]));

  test("excerpts match their files", () => {
    assert.deepEqual(pages().flatMap(checkExcerpts), []);
    for (const { path, text } of pages("docs/recipes")) assert.match(text, /^<!-- excerpt: /m, `${path} has none`);

    const path = "guest-examples/agent/pack.toml";
    const [first, second, third] = read(path).split("\n");
    const errors = (lines, file = path) =>
      checkExcerpts({ path: "planted.md", text: block("toml", lines.join("\n"), `excerpt: ${file}`) });
    assert.deepEqual(errors([first, "# …", third]), []);
    for (const lines of [[first.slice(1)], [first, third], [second, "# …", first]]) {
      assert.match(errors(lines).join(), /^planted.md:1: .* does not continue/);
    }
    assert.match(errors([first], "missing.toml").join(), /no file/);
  });

  test("the chart and the pages show the recorded comparison", () => {
    const result = JSON.parse(read(RESULT));
    const stale = () => [...generate(result)].filter(([path, text]) => read(path) !== text).map(([path]) => path);
    assert.deepEqual(stale(), [], `${stale().join(", ")}: run \`node tests/docs/comparison.js\``);
    result.rows.find(({ name }) => name === "api").systems[0].summary.median += 1;
    assert.equal(stale().length, 3);
  });
});

describe("the reader", () => {
  const attempt = (text, timeoutMs) =>
    follow({ path: "page.md", text: `<!-- follow -->\n${text}` }, { log() {}, timeoutMs });
  const output = (text, terminal) => block("text", text, terminal ? `output: ${terminal}` : "output");

  test("keeps the shell's state, writes files and fills placeholders", () =>
    attempt(
      block("sh", "mkdir a\ncd a\ncat > id <<END\nevt_1f\nEND\nword='two\nlines'") +
        block("text", "old\nkept", "file: b/c") +
        block("diff", "-old\n+new\n kept", "edit: b/c") +
        block("sh", "cat id") +
        output("evt_…") +
        block("sh", "false", "skip") +
        block("sh", 'echo evt_… "$word"; cat b/c') +
        output("evt_1f two\n…\nnew\nkept"),
    ));

  for (const [error, page, message] of [
    ["a failing command", block("sh", "false | cat\ntrue"), /page.md:2: `false \| cat` exited with 1/],
    ["other output", block("sh", "echo ten") + output("te"), /the page shows/],
    ["a repeated line", block("sh", "printf 'a\\na\\nb\\n'", "terminal: t") + output("a\nb", "t"), /the page shows/],
    ["a stale diff", block("text", "a", "file: f") + block("diff", "-b\n+c", "edit: f"), /applies to 0 places/],
    ["an ID from nowhere", block("sh", "echo run_…"), /given `run_…` a value/],
    ["a misspelled marker", block("sh", "true", "skipp"), /unknown marker/],
  ]) {
    test(`rejects ${error}`, () => assert.rejects(attempt(page), message));
  }

  test("gives up on a condition that never holds", () =>
    assert.rejects(attempt(block("sh", "false", "retry"), 1000), /the page shows|did not return/));

  test("uses a private port, and stops its processes after a failure", async () => {
    const server = `node -e 'net.createServer().listen(9000, "127.0.0.1", () => console.log("up"))'`;
    const page = block("sh", server, "terminal: t") + output("up", "t") + block("sh", "echo port 9000; false");
    const port = await attempt(page).catch(({ message }) => Number(message.match(/\nport (\d+)/)[1]));
    assert.notEqual(port, 9000);
    const outcome = await new Promise((done) => {
      const socket = connect(port, "127.0.0.1", () => done(socket.end())).on("error", done);
    });
    assert.equal(outcome.code, "ECONNREFUSED");
  });
});
