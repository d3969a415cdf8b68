// Lets a module import the text of a file, such as a prompt or a template, as an editor has saved it.

import { readFileSync } from "node:fs";
import { basename, dirname, extname, relative } from "node:path";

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

/** Matches any file but a JavaScript or TypeScript module. esbuild's patterns have no negation. */
const NOT_CODE = /([^sx]|[^jt]s|[^s]x|[^jt]sx)$/;

function loaderOf({ path, with: { type } }) {
  const extension = extname(path).slice(1);
  return type ?? (TEXT_EXTENSIONS.includes(extension) ? "text" : extension);
}

/** Decodes text and JSON by their byte order mark, or else as UTF-8. esbuild would garble anything but UTF-8. */
export const decodedImports = {
  name: "decoded-imports",
  setup({ onLoad }) {
    onLoad({ filter: NOT_CODE, namespace: "file" }, (file) => {
      const loader = loaderOf(file);
      if (loader !== "text" && loader !== "json") return undefined;
      const bytes = readFileSync(file.path);
      const charset = { fffe: "utf-16le", feff: "utf-16be" }[bytes.toString("hex", 0, 2)] ?? "utf-8";
      try {
        const contents = new TextDecoder(charset, { fatal: true }).decode(bytes);
        // UTF-16 without a mark, and UTF-32, decode to text that is full of NUL.
        if (!contents.includes("\0")) return { contents, loader };
      } catch (error) {
        if (!(error instanceof TypeError)) throw error;
      }
      const text = `${relative(".", file.path)} is neither UTF-8 nor UTF-16 with a byte order mark: save it as UTF-8`;
      return { errors: [{ text, location: { file: relative(".", file.path) } }] };
    });
  },
};
