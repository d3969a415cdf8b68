import assert from "node:assert/strict";
import { test } from "node:test";

import { TestHost, event } from "forebay-sdk/testing";

const CLEAN = "name,city\nZoë,Köln\nAda,London\n";
const CONTACTS = [
  { name: "Zoë", city: "Köln" },
  { name: "Ada", city: "London" },
];

/** Imports a file, and returns the contacts that the CRM has received. */
async function importFile(body: string | Uint8Array, type = "text/csv", input = {}) {
  const host = new TestHost().respond("files", 200, { body, headers: { "content-type": type } }).respond("crm", 204);
  await host.flow(event({ json: { path: "/a.csv", ...input } }, { trigger: "start", route: "contacts" }));
  return host.requests.slice(1).flatMap((request) => request.json<{ contacts: object[] }>().contacts);
}

const refusal = (message: RegExp) => ({ class: "invalid_input", message });

test("a file is decoded by its byte order mark or its charset", async () => {
  const latin1 = Buffer.from(CLEAN, "latin1");
  assert.deepEqual(await importFile(latin1, 'text/csv; charset="Windows-1252"'), CONTACTS);
  assert.deepEqual(await importFile(latin1, "text/csv; charset=utf-8", { charset: "windows-1252" }), CONTACTS);
  const marked = `\ufeff${CLEAN}`;
  for (const body of [marked, Buffer.from(marked, "utf16le"), Buffer.from(marked, "utf16le").swap16()]) {
    assert.deepEqual(await importFile(body, "text/csv; charset=iso-8859-1"), CONTACTS);
  }
});

test("a file that does not decode is refused", async () => {
  await assert.rejects(importFile(Buffer.from(CLEAN, "latin1")), refusal(/not valid utf-8.*`charset`/));
  await assert.rejects(importFile(Buffer.from("a,b\n1,2", "utf16le")), refusal(/not valid utf-8.*`charset`/));
  await assert.rejects(importFile(CLEAN, "text/csv; charset=ansi"), refusal(/charset is unknown.*`charset`/));
});

test("separators, line ends and empty cells around the table make no difference", async () => {
  for (const body of [
    ...[";", "\t", "|"].map((separator) => CLEAN.replaceAll(",", separator)),
    "sep=;\r\nname;city\r\nZoë;Köln\r\nAda;London\r\n",
    "name,city\r\nZoë,Köln\nAda,London\r",
    "name,city\rZoë,Köln\rAda,London",
    "\n,,\nname, city,\nZoë,Köln,\n,,\nAda,London,\n\n",
  ]) {
    assert.deepEqual(await importFile(body), CONTACTS, body);
  }
  assert.deepEqual(await importFile("name;price\nA, B, C;1,5\n"), [{ name: "A, B, C", price: "1,5" }]);
  assert.deepEqual(await importFile("sep=;\nlast, first;id\nA, B;1\n"), [{ "last, first": "A, B", id: "1" }]);
  assert.deepEqual(await importFile('name\n"A, B"\n'), [{ name: "A, B" }]);
});

test("a file whose columns are in doubt is refused", async () => {
  for (const [body, message] of [
    [`Contacts\n${CLEAN}`, /row 2 has 2 fields, but the header has 1.*title/],
    ["Contacts\n\nname;city\nZoë;Köln\n", /row 3 has 2 fields, but the header has 1.*title/],
    [`Contacts,\n${CLEAN}`, /row 2 has a value in column 2, which has no name.*title/],
    [`${CLEAN}Total: 2\n`, /row 4 has 1 fields?, but the header has 2/],
    ["name,name\na,b\n", /two columns have the same name/],
    ["last, first;id\nA, B;1\n", /separator is ambiguous.*sep=/],
    [`${CLEAN}"Bob,Paris\n`, /row 4 is not CSV/],
  ] as const) {
    await assert.rejects(importFile(body), refusal(message), body);
  }
});

test("a quote within a field starts no quoted field", async () => {
  assert.deepEqual(await importFile('id,name\n1,24" screen\n2,"Two\nlines"\n'), [
    { id: "1", name: '24" screen' },
    { id: "2", name: "Two\nlines" },
  ]);
});

test("a chunk can end within a quoted line break", async () => {
  // The first chunk has 1 MiB, and ends between CR and LF.
  const start = 'id,note\r\n1,"';
  const note = "x".repeat(1024 * 1024 - start.length - 1);
  const contacts = (await importFile(`${start}${note}\r\ny"\r\n2,z\r\n`)) as { note: string }[];
  assert.deepEqual(
    contacts.map((contact) => contact.note.slice(-3)),
    ["x\ny", "z"],
  );
});
