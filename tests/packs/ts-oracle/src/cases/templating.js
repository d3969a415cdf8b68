import Handlebars from "handlebars";
import { marked } from "marked";
import Mustache from "mustache";
import { PDFDocument } from "pdf-lib";

const ORDER = { name: "<é>", items: [{ price: 1.5 }, { price: 2 }] };

export default {
  handlebars: () => {
    Handlebars.registerHelper("money", (amount) => amount.toFixed(2));
    return Handlebars.compile("{{name}} {{{name}}}{{#each items}} {{@index}}={{money price}}{{/each}}")(ORDER);
  },
  "pdf-lib": async () => {
    const document = await PDFDocument.create({ updateMetadata: false });
    document.addPage().drawText("Invoice 7: 12 €");
    const bytes = await document.save();
    return [bytes, (await PDFDocument.load(bytes)).getPage(0).getSize()];
  },
  mustache: () => Mustache.render("{{name}}{{#items}} {{price}}{{/items}}{{^missing}}!{{/missing}}", ORDER),
  marked: () => marked.parse("# É\n\n*a* **b** [c](https://example.com/é) `<d>`\n\n| x |\n|--:|\n| 1 |\n\n- [x] done"),
};
