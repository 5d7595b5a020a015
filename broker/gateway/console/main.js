// Starts the console. All modules load now, so that every page still opens after the node has gone down.

import { attach } from "./lib/dom.js";
import { createSession } from "./shell/session.js";
import { applyTheme } from "./shell/theme.js";

applyTheme();
attach(/** @type {Element} */ (document.getElementById("console")), createSession());
