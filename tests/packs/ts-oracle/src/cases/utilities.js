import dayjs from "dayjs";
import customParseFormat from "dayjs/plugin/customParseFormat.js";
import utc from "dayjs/plugin/utc.js";
import Decimal from "decimal.js";
import { SignJWT, jwtVerify } from "jose";
import jsonwebtoken from "jsonwebtoken";
import { parsePhoneNumber } from "libphonenumber-js";
import _ from "lodash";
import semver from "semver";

import { attempt, settled } from "../attempt.js";

dayjs.extend(customParseFormat);
dayjs.extend(utc);

const SECRET = "a secret of at least thirty-two bytes";

export default {
  dayjs: () => [
    dayjs("2026-01-31T22:30:00+02:00").add(1, "month").format("ddd, D MMM YYYY HH:mm Z"),
    dayjs("01.07.2026", "DD.MM.YYYY").utcOffset(120).format(),
    dayjs("July 1, 2026").diff("2026-01-01", "week"),
  ],
  lodash: () => [
    _.merge({ a: [{ b: 1 }] }, { a: [{ c: 2 }] }),
    _.cloneDeep({ at: new Date(1), set: new Set([1]), bytes: Buffer.from("a") }),
    [_.camelCase("Éa b_c"), _.template("<%- a %>")({ a: "<" }), _.orderBy(["b", "a", "C"]), _.round(1.005, 2)],
    [_.isPlainObject({}), _.isFunction(async () => {}), _.isError(new Error()), _.isEqual(new Map(), new Map())],
  ],
  "decimal.js": () => [
    new Decimal("0.1").plus("0.2").toString(),
    Decimal.sqrt(2).toFixed(15),
    new Decimal(1e21).toFixed(),
  ],
  jose: async () => {
    const key = new TextEncoder().encode(SECRET);
    const token = await new SignJWT({ name: "é" }).setProtectedHeader({ alg: "HS256" }).setIssuedAt(1).sign(key);
    return [token, (await jwtVerify(token, key)).payload, await settled(jwtVerify(token, key.subarray(1)))];
  },
  jsonwebtoken: () => {
    const token = jsonwebtoken.sign({ name: "é", iat: 1 }, SECRET);
    return [token, jsonwebtoken.verify(token, SECRET), attempt(() => jsonwebtoken.verify(token, "other"))];
  },
  "libphonenumber-js": () => {
    const number = parsePhoneNumber("030 123456", "DE");
    return [number.number, number.formatInternational(), number.isValid()];
  },
  semver: () => [
    semver.maxSatisfying(["1.2.3", "1.10.0", "2.0.0-rc.1"], "^1.2"),
    semver.inc("1.0.0", "prerelease", "rc"),
  ],
};
