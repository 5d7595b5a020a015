// The address of a page: `#/topics/orders?tab=records`. It is in the fragment, so the server has one page to serve.

/**
 * @typedef {{ path: string[], query: URLSearchParams }} Route
 * @typedef {Record<string, string | number | bigint | boolean | null | undefined>} Query
 */

/** @returns {Route} */
export function currentRoute() {
  const [, path, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash) ?? ["", "", ""];
  return { path: path.split("/").filter(Boolean).map(decode), query: new URLSearchParams(query) };
}

/** @param {string} segment */
function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/**
 * A path with a query, which leaves out empty values.
 * @param {(string | number)[]} path
 * @param {Query} query
 */
export function address(path, query = {}) {
  const given = Object.entries(query).filter(([, value]) => value !== null && value !== undefined && value !== "");
  const search = given.map(([name, value]) => `${name}=${encodeURIComponent(String(value))}`).join("&");
  return `/${path.map(encodeURIComponent).join("/")}${search && `?${search}`}`;
}

/**
 * The link to a page.
 * @param {string[]} path
 * @param {Query} [query]
 */
export function href(path, query) {
  return `#${address(path, query)}`;
}

/**
 * @param {string[]} path
 * @param {Query} [query]
 */
export function navigate(path, query) {
  location.hash = href(path, query);
}

/** Adds a page's state to its address, so that it can be reloaded and shared. @param {Query} state */
export function remember(state) {
  const { path, query } = currentRoute();
  history.replaceState(null, "", href(path, { ...Object.fromEntries(query), ...state }));
}
