// Measures and cuts text for the map, because SVG does neither.

import { visible } from "../../lib/bytes.js";

/** These match `style/flow.css`. */
export const NAME_FONT = "600 13px";
export const NOTE_FONT = "400 11.5px";

const CHARACTERS_MAX = 80;
const context = /** @type {CanvasRenderingContext2D} */ (document.createElement("canvas").getContext("2d"));
const family = getComputedStyle(document.body).fontFamily;

/**
 * @param {string} text
 * @param {string} font
 */
export function textWidth(text, font) {
  context.font = `${font} ${family}`;
  return context.measureText(text).width;
}

/**
 * Cuts the middle out of a text that is too wide: names often differ only at the end.
 * @param {string} text
 * @param {string} font
 * @param {number} width
 */
export function fit(text, font, width) {
  const characters = [...visible(text)];
  let fitted = characters.join("");
  for (let kept = Math.min(characters.length, CHARACTERS_MAX); kept > 2 && textWidth(fitted, font) > width; kept--) {
    const tail = Math.floor(kept / 2);
    fitted = `${characters.slice(0, kept - tail - 1).join("")}…${characters.slice(-tail).join("")}`;
  }
  return fitted;
}
