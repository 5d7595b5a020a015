// JSON with exact integers. Offsets have 64 bits, and a JavaScript number holds 53.

/**
 * An integer from the API. It is a string of digits if a number can't hold it.
 * @typedef {number | string} Int
 */

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[^\s"{}[\],:]+|[{}[\],:]/g;
const INDENT_MAX = 40;

/**
 * @param {string} text
 * @returns {any}
 */
export function parse(text) {
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  const isTooLarge = (/** @type {string} */ token) => /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
  return JSON.parse(text.replace(TOKEN, (token) => (isTooLarge(token) ? `"${token}"` : token)));
}

/**
 * Like `JSON.stringify`, and writes a `bigint` as a number.
 * @param {unknown} value
 * @returns {string}
 */
export function stringify(value) {
  if (typeof value === "bigint") return String(value);
  if (Array.isArray(value)) return `[${value.map(stringify).join(",")}]`;
  if (value === null || typeof value !== "object") return JSON.stringify(value);
  const members = Object.entries(value).filter(([, member]) => member !== undefined);
  return `{${members.map(([name, member]) => `${JSON.stringify(name)}:${stringify(member)}`).join(",")}}`;
}

/**
 * Indents a JSON object or array, or returns null for any other text. Only white space changes: numbers, escapes and
 * repeated keys stay as they are.
 * @param {string} text
 */
export function indent(text) {
  if (!/^\s*[{[]/.test(text) || !isJson(text)) return null;
  const tokens = text.match(TOKEN) ?? [];
  const opens = (/** @type {string} */ token) => token === "{" || token === "[";
  const closes = (/** @type {string} */ token) => token === "}" || token === "]";
  let depth = 0;
  const pieces = tokens.map((token, at) => {
    const previous = tokens[at - 1];
    depth += Number(opens(previous)) - Number(closes(token));
    const startsLine = previous === "," || opens(previous) !== closes(token);
    const space = startsLine ? `\n${"  ".repeat(Math.min(depth, INDENT_MAX))}` : previous === ":" ? " " : "";
    return space + token;
  });
  return pieces.join("");
}

/** @param {string} text */
function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}
