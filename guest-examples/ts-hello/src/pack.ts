// A minimal connector that greets the subject of an event, immediately or after a delay.
import { connector } from "forebay-sdk";

interface Greeting {
  kind: string;
  subject: string;
  after_ms?: number;
}

export default connector({
  async run(ctx) {
    if (ctx.timer === "greet") return ctx.note(`hello again, ${ctx.event.json()}`);
    const { kind, subject, after_ms = 0 } = ctx.event.json<Greeting>();
    // To call an API, list its destination in pack.toml and write:
    // const response = await ctx.destination("warehouse").post("/picks", { json: body });
    switch (kind) {
      case "greeting":
        return ctx.note(`hello, ${subject}`);
      case "reminder":
        ctx.setTimer("greet", after_ms, subject);
        return ctx.note(`later, ${subject}`);
      default:
        return ctx.ignore(`\`${kind}\` is not handled`);
    }
  },
});
