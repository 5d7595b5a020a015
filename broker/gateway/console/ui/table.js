// A table that sorts, and shows one page of its rows at a time, so that 10,000 rows cost no more than 50.

import { compareNames } from "../lib/collections.js";
import { h } from "../lib/dom.js";
import { count } from "../lib/format.js";
import { iconButton } from "./parts.js";

/** @import { Child } from "../lib/dom.js" */

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: Row) => Child} cell
 * @property {() => Child} [header] Shown instead of the title.
 * @property {(row: Row) => string | number} [sortBy]
 * @property {"number" | "fill" | "narrow"} [kind] A cell that fills takes the remaining width, and cuts its text.
 */

const PAGE_ROWS = 50;

/**
 * Returns the table's view. The rows keep their order until the user sorts them. A click on a row acts as one on its
 * `rowLink`, or on its button of the class `opens-row`.
 * @template Row
 * @param {{ label: string, key: (row: Row) => string | number, columns: Column<Row>[], none?: string }} table
 * @returns {(rows: Row[]) => Child}
 */
export function createTable({ label, key, columns, none = "Nothing matches." }) {
  /** @type {{ column?: Column<Row>, direction: number }} */
  let order = { direction: 1 };
  let page = 0;

  /** @param {Column<Row>} column */
  function sort(column) {
    const first = column.kind === "number" ? -1 : 1;
    order = { column, direction: order.column === column ? -order.direction : first };
    page = 0;
  }

  /** @param {Column<Row>} column */
  function heading(column) {
    const sorting = order.column !== column ? null : order.direction > 0 ? "ascending" : "descending";
    const sorter = column.sortBy && h("button", { type: "button", onclick: () => sort(column) }, column.title);
    const props = { scope: "col", class: column.kind, "aria-sort": sorting };
    return h("th", props, column.header?.() ?? sorter ?? column.title);
  }

  /** @param {Row} row */
  function rowView(row) {
    const cells = columns.map((column) => h("td", { class: column.kind }, column.cell(row)));
    return h("tr", { key: String(key(row)), onclick: openRow }, cells);
  }

  return (rows) => {
    const by = order.column?.sortBy;
    const sorted = by ? rows.toSorted((a, b) => order.direction * compare(by(a), by(b))) : rows;
    page = Math.max(0, Math.min(page, Math.ceil(rows.length / PAGE_ROWS) - 1));
    return h(
      "div.table",
      { key: label },
      h(
        "div.table-scroll",
        h(
          "table",
          { "aria-label": label },
          h("thead", h("tr", columns.map(heading))),
          h("tbody", sorted.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS).map(rowView)),
        ),
      ),
      rows.length === 0 && h("p.table-none", none),
      rows.length > PAGE_ROWS && pager(page, rows.length, (next) => (page = next)),
    );
  };
}

/**
 * @param {string | number} a
 * @param {string | number} b
 */
function compare(a, b) {
  return typeof a === "number" && typeof b === "number" ? a - b : compareNames(String(a), String(b));
}

/** @param {{ target: Element, currentTarget: Element }} event */
function openRow({ target, currentTarget }) {
  if (target.closest("a, button, input, label") || !getSelection()?.isCollapsed) return;
  /** @type {HTMLElement | null} */ (currentTarget.querySelector(".opens-row > a, button.opens-row"))?.click();
}

/**
 * @param {number} page
 * @param {number} rows
 * @param {(page: number) => void} turn
 */
function pager(page, rows, turn) {
  const last = Math.min((page + 1) * PAGE_ROWS, rows);
  return h(
    "footer.pager",
    `${count(page * PAGE_ROWS + 1)}–${count(last)} of ${count(rows)}`,
    iconButton("previous", "Previous page", () => turn(page - 1), { "aria-disabled": page === 0 }),
    iconButton("next", "Next page", () => turn(page + 1), { "aria-disabled": last === rows }),
  );
}

/** Marks the link that a click on its row follows. @param {Child} link */
export function rowLink(link) {
  return h("span.opens-row", link);
}
