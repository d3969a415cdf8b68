/** Returns the error with which Node's modules report an aborted signal. */
module.exports = (signal) =>
  Object.assign(new Error("The operation was aborted", { cause: signal.reason }), {
    name: "AbortError",
    code: "ABORT_ERR",
  });
