// Lets a module import the text of a file, such as a prompt or a template.

import { basename, dirname, relative } from "node:path";

/** Files with these extensions are imported as strings. YAML is missing, because other bundlers parse it. */
export const TEXT_EXTENSIONS =
  "csv ejs eta gql graphql handlebars hbs html liquid md mustache njk pug sql txt xml".split(" ");

/** Provides the text of any file whose path is followed by `?raw`, as Vite does. esbuild would ignore the suffix. */
export const rawImports = {
  name: "raw-imports",
  setup({ onResolve, onLoad, resolve }) {
    onResolve({ filter: /\?raw$/ }, async ({ path, importer, kind, resolveDir }) => {
      const { errors, path: file } = await resolve(path.slice(0, -"?raw".length), { importer, kind, resolveDir });
      // The bundle contains this path, and must not depend on where the project is.
      return errors.length > 0 ? undefined : { path: relative(".", file), namespace: "raw", pluginData: file };
    });
    onLoad({ filter: /./, namespace: "raw" }, ({ pluginData: file }) => ({
      contents: `export { default } from ${JSON.stringify(`./${basename(file)}`)} with { type: "text" };`,
      resolveDir: dirname(file),
    }));
  },
};
