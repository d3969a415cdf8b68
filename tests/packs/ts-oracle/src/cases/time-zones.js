// Date libraries that read time zones and names from `Intl`.
import { TZDate, tzName, tzOffset } from "@date-fns/tz";
import { addDays } from "date-fns/addDays";
import { format } from "date-fns/format";
import { intlFormatDistance } from "date-fns/intlFormatDistance";
import { startOfDay } from "date-fns/startOfDay";
import { formatInTimeZone, fromZonedTime } from "date-fns-tz";
import dayjs from "dayjs";
import timezone from "dayjs/plugin/timezone.js";
import utc from "dayjs/plugin/utc.js";
import { DateTime, Duration, Info, Interval } from "luxon";

dayjs.extend(utc);
dayjs.extend(timezone);

const NOON = "2026-07-01T12:00:00Z";
const ZONES = ["America/New_York", "Europe/Berlin", "Asia/Kathmandu", "Australia/Lord_Howe"];

/** Local times in New York. How luxon and dayjs read the repeated one depends on the current date. */
const SKIPPED = "2026-03-08T02:30:00";
const REPEATED = "2026-11-01T01:30:00";

export default {
  "@date-fns/tz": () => [
    ZONES.map((zone) => new TZDate(NOON, zone).getHours()),
    ZONES.map((zone) => [tzOffset(zone, new Date(NOON)), tzName(zone, new Date(NOON))]),
    format(startOfDay(addDays(new TZDate(2026, 2, 7, 12, ZONES[0]), 2)), "PPPPpppp"),
    new TZDate(NOON, "+05:30").toISOString(),
  ],
  "date-fns": () => intlFormatDistance(new Date(0), new Date(NOON), { locale: "de-DE" }),
  "date-fns-tz": () => [
    ZONES.map((zone) => formatInTimeZone(NOON, zone, "yyyy-MM-dd HH:mm XXX zzz zzzz")),
    [SKIPPED, REPEATED].map((time) => fromZonedTime(time, ZONES[0])),
  ],
  dayjs: () => [
    ZONES.map((zone) => dayjs(NOON).tz(zone).format()),
    ["2026-07-01T04:00:00Z", "2026-07-01T16:05:00Z"].map((time) => dayjs(time).tz(ZONES[0]).startOf("day").format()),
    dayjs.tz(SKIPPED, ZONES[0]).format(),
    dayjs.tz.guess(),
  ],
  "luxon zones": () => [
    ZONES.map((zone) => DateTime.fromISO(NOON, { zone }).plus({ months: 6 }).toFormat("ffff ZZZZ ZZ")),
    DateTime.fromISO(SKIPPED, { zone: ZONES[0] }).toISO(),
    DateTime.fromISO(NOON, { zone: "Mars/Olympus" }).invalidReason,
    DateTime.fromISO(NOON).zoneName,
  ],
  "luxon locales": () => {
    const date = DateTime.fromISO(NOON, { zone: ZONES[1], locale: "de-DE" });
    return [
      date.toLocaleString(DateTime.DATETIME_HUGE),
      date.toFormat("cccc, d. LLLL yyyy a"),
      date.toRelative({ base: date.plus({ days: 3 }) }),
      date.startOf("week", { useLocaleWeeks: true }).toISODate(),
      DateTime.fromFormat("3. März 2026", "d. LLLL yyyy", { locale: "de-DE" }).toISODate(),
      Duration.fromObject({ hours: 1, minutes: 30 }).toHuman(),
      Interval.after(date, { days: 3 }).toLocaleString(DateTime.DATE_MED),
      Info.months("short", { locale: "de-DE" }),
    ];
  },
};
