// The sign-in form.

import { token } from "../api/http.js";
import { Action } from "../lib/action.js";
import { h } from "../lib/dom.js";
import { form, input, labelled } from "../ui/form.js";
import { errorNotice, notice } from "../ui/states.js";

/**
 * @param {() => Promise<void>} enter Opens the console with the stored token, or fails.
 * @param {string} [reason] Why the user must sign in again.
 */
export function createSignIn(enter, reason) {
  const values = { token: "" };
  const action = new Action();
  document.title = "Sign in · Busbar";

  const submit = () =>
    action.run(async () => {
      const text = values.token.trim();
      if (!/^[!-~]+$/.test(text)) throw new Error("A token has only ASCII characters, and no spaces. Copy it again.");
      token.set(text);
      await enter().catch((error) => {
        token.clear();
        throw error;
      });
    });

  const mount = (/** @type {HTMLElement} */ element) => element.focus();
  return () =>
    h(
      "main",
      { key: "sign-in" },
      form(
        "form.card.sign-in",
        submit,
        h("img", { src: "console/logo.svg", alt: "", width: 36, height: 36 }),
        h("h1", "Sign in to Busbar"),
        errorNotice(action.error) ?? (reason && notice("warning", reason)),
        labelled(
          "Token",
          input(values, "token", { type: "password", required: true, mount }),
          "A user's token, or a JWT from your identity provider. It is kept until you close this tab.",
        ),
        h("button.button.primary", { "aria-busy": action.isRunning }, "Sign in"),
        h(
          "small",
          "An administrator gets you a token with ",
          h("code", "busbar user create"),
          ". After ",
          h("code", "busbar dev up --secure"),
          ", the admin's is in ",
          h("code", "admin.env"),
          ".",
        ),
      ),
    );
}
