// The flow's side of the comparison with database drivers, in tests/services/sql-drivers.

import { StepError } from "forebay-sdk";

/** Calls a statement of the destination `db` with the value of each expression, and returns its refusal or `null`. */
export function store(ctx) {
  const { statement, sources, rethrow } = ctx.event.json();
  async function call(source) {
    try {
      await ctx.destination("db").execute(statement, new Function("Buffer", `return (${source})`)(Buffer));
      return null;
    } catch (error) {
      if (rethrow || !(error instanceof StepError)) throw error;
      return { status: error.code, row: error.response?.json().row, failure: error.message };
    }
  }
  return Promise.all(sources.map(call));
}
