// Keeps the contacts of two APIs the same. A round copies the changes of the CRM, then those of the app, and then looks
// for deletions. Each page is a run of its own, and the runs of a schedule never overlap.
import { type Context, connector } from "forebay-sdk";

const FIELDS = ["name", "email", "phone"];
const PAGE_SIZE = 100;
const OTHER = { crm: "app", app: "crm" } as const;

type Side = keyof typeof OTHER;
type Fields = Record<string, string | null>;
type Contact = { id: string; fields: Fields; copy_of?: string };
type Page = { contacts: Contact[]; cursor: string; has_more: boolean };
type Result = Contact & { error?: string };
/** A contact on both sides, as the sync last saw it. It is stored twice, as `crm/ID` and `app/ID`. */
type Link = Record<Side, Contact>;

export default connector<Partial<Record<Side, string>>>({
  run: (ctx) => ctx.continueAs("changes", { from: "crm" }),
  flows: {
    async changes(ctx) {
      const { from } = ctx.event.json<{ from: Side }>();
      const query = { cursor: ctx.state()?.[from], limit: PAGE_SIZE };
      const page = (await ctx.destination(from).get("/contacts/changes", { query })).json<Page>();
      await copyChanges(ctx, from, page.contacts);
      // State is stored only if the run succeeds. Otherwise, the next round reads this page again.
      ctx.setState({ ...ctx.state(), [from]: page.cursor });
      if (page.has_more) return ctx.continueAs("changes", { from });
      return from === "crm" ? ctx.continueAs("changes", { from: "app" }) : ctx.continueAs("deletions", {});
    },

    async deletions(ctx) {
      const { after } = ctx.event.json<{ after?: string }>();
      const { records, next } = await ctx.records.list<Link>({ prefix: "crm/", after, limit: PAGE_SIZE });
      const remaining = await copyDeletions(ctx, "crm", records.map((record) => record.value));
      await copyDeletions(ctx, "app", remaining);
      if (next) return ctx.continueAs("deletions", { after: next });
    },
  },
});

/** Writes the fields that differ from their records to the other side. */
async function copyChanges(ctx: Context, from: Side, contacts: Contact[]) {
  const to = OTHER[from];
  const records = await ctx.records.getMany<Link>(contacts.map(({ id }) => `${from}/${id}`));
  // A run may have created copies, and failed before it could record them. If their originals exist, link them now.
  const strays = contacts.filter(({ id, copy_of }) => copy_of && !records.has(`${from}/${id}`));
  const found = await batch(ctx, to, "read", strays.map(({ copy_of }) => ({ id: copy_of })));
  const originals = new Set(found.filter(({ error }) => !error).map(({ id }) => id));

  const links: Link[] = [];
  const link = (source: Contact, target: Contact) => links.push({ [from]: source, [to]: target } as Link);
  const changes = [];
  for (const contact of contacts) {
    const source = { id: contact.id, fields: pick(contact.fields, FIELDS) };
    const known = records.get(`${from}/${source.id}`)?.value;
    const names = FIELDS.filter((name) => source.fields[name] !== known?.[from].fields[name]);
    if (contact.copy_of && originals.has(contact.copy_of)) link(source, { ...source, id: contact.copy_of });
    else if (names.length > 0) changes.push({ source, target: known?.[to], names });
  }

  const inputs = changes.map(({ source, target, names }) => ({
    ...(target ? { id: target.id } : { copy_of: source.id }),
    fields: pick(source.fields, names),
  }));
  const results = await batch(ctx, to, "upsert", inputs);
  for (const [index, { source, target, names }] of changes.entries()) {
    const { id, fields, error } = results[index];
    if (error) console.warn(`${to} rejected ${from}/${source.id}: ${error}`);
    // Record what the API has stored, so that it does not come back as a change. Other fields may have unread edits.
    else link(source, { id, fields: { ...target?.fields, ...pick(fields, names) } });
  }
  // What has been written is recorded even if the run has been cancelled.
  const writes = links.flatMap((value) => keysOf(value).map((key) => ({ key, value })));
  await ctx.compensate(() => ctx.records.write(writes));
}

/** Deletes the contacts on the other side that `from` no longer has, and returns the links of all others. */
async function copyDeletions(ctx: Context, from: Side, links: Link[]): Promise<Link[]> {
  const to = OTHER[from];
  // Ask for each ID. A contact can be missing from a listing merely because its pages have shifted.
  const found = await batch(ctx, from, "read", links.map((link) => ({ id: link[from].id })));
  const gone = links.filter((_, index) => found[index].error === "not_found");

  const results = await batch(ctx, to, "delete", gone.map((link) => ({ id: link[to].id })));
  const keys = [];
  for (const [index, link] of gone.entries()) {
    const { error } = results[index];
    if (error && error !== "not_found") console.warn(`${to} did not delete ${link[to].id}: ${error}`);
    else keys.push(...keysOf(link));
  }
  await ctx.records.write(keys.map((key) => ({ key, delete: true })));
  return links.filter((link) => !gone.includes(link));
}

/** Calls a batch endpoint, which has one result for each input. */
async function batch(ctx: Context, side: Side, action: string, inputs: object[]): Promise<Result[]> {
  if (inputs.length === 0) return [];
  const response = await ctx.destination(side).post(`/contacts/batch/${action}`, { json: { inputs } });
  return response.json<{ results: Result[] }>().results;
}

function keysOf(link: Link): string[] {
  return [`crm/${link.crm.id}`, `app/${link.app.id}`];
}

function pick(fields: Fields, names: string[]): Fields {
  return Object.fromEntries(names.map((name) => [name, fields[name] ?? null]));
}
