// The years that the table of time zone transitions covers. extract/zones.js writes it, and time-zone.js reads it.

export const DAY_MS = 86_400_000;

/** Transitions are stored up to the start of this year. */
export const TABLE_END_YEAR = 2100;
const TABLE_END = Date.UTC(TABLE_END_YEAR, 0);

/**
 * Maps a time after the table's end to one with the same offset. Every recurring rule names a weekday between March
 * and November, so any year whose March starts on the same weekday will do.
 */
export function withinTable(time) {
  if (time < TABLE_END) return time;
  const march = Date.UTC(new Date(time).getUTCFullYear(), 2);
  let year = TABLE_END_YEAR - 1;
  while ((march - Date.UTC(year, 2)) % (7 * DAY_MS) !== 0) year -= 1;
  return time - march + Date.UTC(year, 2);
}
