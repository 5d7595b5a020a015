// Numbers, sizes and times for people, and back. Sizes and durations are spelt as the `busbar` command spells them.

/** @import { Int } from "./json.js" */

export const UNKNOWN = "–";

const EXACT = new Intl.NumberFormat("en-US");
const SHORT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const BYTE_UNITS = { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, B: 1 };
const DECIMAL_BYTE_UNITS = { TB: 1e12, GB: 1e9, MB: 1e6, KB: 1e3 };
const TIME_UNITS = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };

/** Every digit, in groups of three. @param {Int | bigint | null | undefined} value */
export function count(value) {
  return value === null || value === undefined ? UNKNOWN : EXACT.format(BigInt(value));
}

/** Three digits at most: `12.3k`. @param {Int | null | undefined} value */
export function short(value) {
  if (value === null || value === undefined) return UNKNOWN;
  const number = Number(value);
  if (number > 0 && number < 0.05) return "<0.1";
  return SHORT.format(number < 10 ? Math.round(number * 10) / 10 : Math.round(number)).replace("K", "k");
}

/** @param {number | null | undefined} perSecond */
export function rate(perSecond) {
  return perSecond === null || perSecond === undefined ? UNKNOWN : `${short(perSecond)}/s`;
}

/**
 * @param {Int} value
 * @param {string} noun
 */
export function plural(value, noun, nouns = `${noun}s`) {
  return `${count(value)} ${value === 1 ? noun : nouns}`;
}

/** @param {Int | null | undefined} value */
export function bytes(value) {
  if (value === null || value === undefined) return UNKNOWN;
  const [unit, size] = Object.entries(BYTE_UNITS).find(([, size]) => Number(value) >= size) ?? ["B", 1];
  return `${rounded(Number(value) / size)} ${unit}`;
}

/** A measured time, in its largest unit: `1.5 s`. @param {number | null | undefined} ms */
export function duration(ms) {
  if (ms === null || ms === undefined) return UNKNOWN;
  const [unit, size] = Object.entries(TIME_UNITS).find(([, size]) => ms >= size) ?? ["ms", 1];
  return `${rounded(ms / size)} ${unit === "m" ? "min" : unit}`;
}

/** @param {number} value */
function rounded(value) {
  return value >= 100 ? Math.round(value) : Number(value.toFixed(value >= 1 ? 1 : 2));
}

/** The local time of day. @param {number} ms */
export function clock(ms) {
  return new Date(ms).toLocaleTimeString("en-GB");
}

/** The local date and time. A producer may set any timestamp, also one that is no date. @param {Int | null} ms */
export function dateTime(ms, { withMillis = false } = {}) {
  if (ms === null) return UNKNOWN;
  const local = new Date(Number(ms) - new Date(Number(ms)).getTimezoneOffset() * 60_000);
  if (Number.isNaN(local.getTime())) return String(ms);
  return local
    .toISOString()
    .replace("T", " ")
    .slice(0, withMillis ? -1 : -5);
}

/** A setting, exactly, so that `parseBytes` returns it. @param {Int} value */
export function exactBytes(value) {
  return exactly(value, BYTE_UNITS);
}

/** A setting, exactly, so that `parseDuration` returns it. @param {Int} ms */
export function exactDuration(ms) {
  return exactly(ms, TIME_UNITS);
}

/**
 * @param {Int} value
 * @param {Record<string, number>} units
 */
function exactly(value, units) {
  const [unit, size] = Object.entries(units).find(([, size]) => BigInt(value) % BigInt(size) === 0n) ?? ["", 1];
  return `${BigInt(value) / BigInt(size)}${unit}`;
}

/** @param {string} text */
export function parseBytes(text) {
  const units = { ...BYTE_UNITS, ...DECIMAL_BYTE_UNITS, Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40 };
  const value = /^\s*\d+\s*$/.test(text) ? BigInt(text) : sumOfUnits(text, units);
  if (value === null) throw new Error(`“${text}” is not a size. Write a whole number with a unit, such as 512MiB.`);
  return value;
}

/** In milliseconds. @param {string} text */
export function parseDuration(text) {
  const value = sumOfUnits(text, TIME_UNITS);
  if (value === null) throw new Error(`“${text}” is not a time. Write whole numbers with units, such as 7d or 1h30m.`);
  return value;
}

/** @param {string} text */
export function parseOffset(text) {
  if (!/^\s*\d[\d,]*\s*$/.test(text)) throw new Error(`“${text}” is not an offset. Write a whole number.`);
  return BigInt(text.replaceAll(",", ""));
}

/**
 * @param {string} text
 * @param {Record<string, number>} units
 */
function sumOfUnits(text, units) {
  if (!/^\s*(\d+\s*[a-zA-Z]+\s*)+$/.test(text)) return null;
  const parts = [...text.matchAll(/(\d+)\s*([a-zA-Z]+)/g)];
  if (!parts.every(([, , unit]) => Object.hasOwn(units, unit))) return null;
  return parts.reduce((sum, [, digits, unit]) => sum + BigInt(digits) * BigInt(units[unit]), 0n);
}
