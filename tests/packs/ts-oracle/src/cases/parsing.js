import * as cheerio from "cheerio";
import { parse as parseCsv } from "csv-parse";
import { XMLBuilder, XMLParser } from "fast-xml-parser";
import Papa from "papaparse";
import qs from "qs";
import YAML from "yaml";

const CSV = 'id,name,at\r\n1,"Doe, ""J""\né",2026-07-01T22:30:00Z\r\n2,,';

export default {
  papaparse: () => [Papa.parse(CSV, { header: true, dynamicTyping: true }).data, Papa.unparse([{ a: "x,y", b: null }])],
  "csv-parse": () => parseCsv(CSV, { columns: true }).toArray(),
  "fast-xml-parser": () => {
    const options = { ignoreAttributes: false };
    const tree = new XMLParser(options).parse(
      '<?xml version="1.0"?><a id="1"><b>1.50</b><b><![CDATA[<é>]]></b>&amp;</a>',
    );
    return [tree, new XMLBuilder(options).build(tree)];
  },
  yaml: () => {
    const tree = YAML.parse("a: &x [1, 0x1f, .inf]\nb: *x\nc: |\n  é\nd: !!binary YQ==\ne: !!timestamp 2026-07-01");
    return [tree, YAML.stringify({ ...tree, d: null })];
  },
  qs: () => [qs.parse("a[b][]=1&a[b][]=%C3%A9&c=%zz"), qs.stringify({ a: { b: [1, "é "] }, at: new Date(0) })],
  cheerio: () => {
    const $ = cheerio.load("<ul><li class=a>&eacute;<li><a href='/b'>two</ul>", { baseURI: "https://example.com" });
    return [$("li.a").text(), $("li:nth-child(2) > a").prop("href"), $.html()];
  },
};
