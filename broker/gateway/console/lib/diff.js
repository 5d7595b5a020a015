// The differences between two texts, by lines.

/** @typedef {{ change: "same" | "removed" | "added", text: string }} DiffLine */

/**
 * Keeps a longest common subsequence. It takes quadratic time, which suits policies: they have 16 KiB at most.
 * @param {string} before
 * @param {string} after
 * @returns {DiffLine[]}
 */
export function diffLines(before, after) {
  const [old, now] = [before, after].map((text) => (text === "" ? [] : text.trimEnd().split(/\r\n|\r|\n/)));
  // common[i][j] is the length of the longest common subsequence of old[i..] and now[j..].
  const common = Array.from({ length: old.length + 1 }, () => new Uint16Array(now.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = now.length - 1; j >= 0; j--) {
      common[i][j] = old[i] === now[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  /** @type {DiffLine[]} */
  const lines = [];
  for (let i = 0, j = 0; i < old.length || j < now.length;) {
    if (old[i] === now[j]) {
      lines.push({ change: "same", text: old[i++] });
      j++;
    } else if (j === now.length || (i < old.length && common[i + 1][j] >= common[i][j + 1])) {
      lines.push({ change: "removed", text: old[i++] });
    } else {
      lines.push({ change: "added", text: now[j++] });
    }
  }
  return lines;
}
