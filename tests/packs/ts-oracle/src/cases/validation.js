import Ajv from "ajv";
import addFormats from "ajv-formats";
import * as valibot from "valibot";
import * as yup from "yup";
import { z } from "zod";

const GOOD = { site: "https://example.com/a", email: "a@example.com", at: "2026-07-01T22:30:00Z", count: 3 };
const BAD = { site: "example", email: "a@", at: "2026-13-01", count: 1.5 };

const Order = z.object({ site: z.url(), email: z.email(), at: z.iso.datetime(), count: z.int() });

export default {
  zod: async () => [
    Order.parse(GOOD),
    z.prettifyError(Order.safeParse(BAD).error),
    z.coerce.date().parse("July 1, 2026"),
    z.base64().safeParse("YQ==").success,
    z.emoji().safeParse("😀").success,
    await z
      .string()
      .refine(async (text) => text === "a")
      .parseAsync("a"),
  ],
  ajv: () => {
    const text = (format) => ({ type: "string", format });
    const properties = { site: text("uri"), email: text("email"), at: text("date-time"), count: { type: "integer" } };
    const validate = addFormats(new Ajv({ allErrors: true })).compile({ type: "object", properties });
    return [validate(GOOD), validate(BAD), validate.errors];
  },
  yup: async () => {
    const schema = yup.object({
      site: yup.string().url(),
      email: yup.string().email(),
      at: yup.date(),
      count: yup.number().integer(),
    });
    const invalid = { ...BAD, at: undefined };
    return [
      await schema.validate(GOOD),
      await schema.validate(invalid, { abortEarly: false }).catch((error) => error.errors),
    ];
  },
  valibot: () => {
    const text = (check) => valibot.pipe(valibot.string(), check);
    const schema = valibot.object({
      site: text(valibot.url()),
      email: text(valibot.email()),
      at: text(valibot.isoTimestamp()),
    });
    return [valibot.parse(schema, GOOD), valibot.flatten(valibot.safeParse(schema, BAD).issues)];
  },
};
