// Sums, groups and orders.

const COLLATOR = new Intl.Collator("en", { numeric: true });

/** Orders names as people do: `t2` before `t10`. */
export const compareNames = COLLATOR.compare;

/**
 * @template T
 * @param {T[]} items
 * @param {(item: T) => number | string | null | undefined} amount
 */
export function sum(items, amount) {
  return items.reduce((total, item) => total + Number(amount(item) ?? 0), 0);
}

/**
 * @template T, K
 * @param {T[]} items
 * @param {(item: T) => K} key
 */
export function groupBy(items, key) {
  /** @type {Map<K, T[]>} */
  const groups = new Map();
  for (const item of items) {
    const group = groups.get(key(item));
    if (group) group.push(item);
    else groups.set(key(item), [item]);
  }
  return groups;
}

/**
 * Whether any of the names contains what the user searches for.
 * @param {string} search
 * @param {string[]} names
 */
export function matches(search, ...names) {
  const wanted = search.trim().toLowerCase();
  return names.some((name) => name.toLowerCase().includes(wanted));
}
