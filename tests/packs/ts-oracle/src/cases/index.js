// The corpus. A subject maps names to functions, whose results must not depend on the time or on the Node.js version.
import language from "./language.js";
import promises from "./promises.js";

export default {
  language,
  promises,
};
