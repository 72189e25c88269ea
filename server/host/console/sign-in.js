// Finds out who the user is: by the browser's certificate, or else by a password.

import { DATABASE } from "./database.js";
import { VERBATIM, button, field, fill, form, h, notice } from "./dom.js";
import { messageOf } from "./format.js";
import { reasonOf } from "./rpc.js";

/** @typedef {import("./rpc.js").Connection} Connection */

/**
 * Returns the response of `Auth.WhoAmI`, or undefined if the node has no TLS and so no users.
 * @param {Connection} connection
 */
export async function identify(connection) {
  let who;
  try {
    who = await connection.call("Auth/WhoAmI", {}, { seconds: 5 });
  } catch (error) {
    const reason = reasonOf(error);
    if (reason === "tls_required") return undefined;
    if (!["not_signed_in", "unknown_user", "bad_certificate", "bad_token"].includes(reason)) throw error;
    const hint = "Or import your certificate into this browser, and open the page again.";
    await signIn(connection, reason === "not_signed_in" ? hint : messageOf(error));
    who = await connection.call("Auth/WhoAmI", {});
  }
  const { name } = who;
  /** @type {Promise<void> | undefined} */
  let asking;
  connection.onBadToken = () => {
    asking ??= signIn(connection, "Your sign-in has ended. Sign in again to continue where you were.", name).then(
      () => {
        asking = undefined;
      },
    );
  };
  return who;
}

/** Forgets the token, and everything that the page has read with it. */
export const signOut = () => location.reload();

/**
 * Asks until the node accepts a password.
 * @param {Connection} connection
 * @param {string} hint
 * @param {string} [name] the user who must sign in, because the page holds that user's data
 * @returns {Promise<void>}
 */
function signIn(connection, hint, name) {
  connection.token = "";
  const user = h("input", {
    ...VERBATIM,
    autocomplete: "username",
    required: true,
    value: name,
    readonly: Boolean(name),
  });
  const password = h("input", {
    type: "password",
    autocomplete: "current-password",
    required: true,
    autofocus: Boolean(name),
  });
  const [submit, problem] = [h("button", { class: "primary" }, "Sign in"), h("div", { role: "alert" })];
  const dialog = h("dialog", {
    class: "sign-in",
    "aria-label": "Sign in",
    oncancel: (event) => event.preventDefault(),
  });

  const attempt = async () => {
    submit.disabled = true;
    fill(problem);
    try {
      connection.token = (await connection.call("Auth/SignIn", { user: user.value, password: password.value })).token;
      dialog.close();
    } catch (error) {
      fill(
        problem,
        notice("bad", reasonOf(error) === "bad_credentials" ? "The name or the password is wrong." : messageOf(error)),
      );
      password.focus();
    }
    password.value = "";
    submit.disabled = false;
  };
  const actions = h("div", { class: "actions" }, submit, name !== undefined && button("Sign out", signOut));
  const place = DATABASE ? `${DATABASE} at ${location.host}` : location.host;
  const title = h("h2", {}, `Sign in to ${place}`);
  dialog.append(
    form({}, attempt, title, field("User", user), field("Password", password), problem, actions, h("small", {}, hint)),
  );
  document.body.append(dialog);
  dialog.showModal();

  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      // A browser closes any dialog at the second Escape.
      if (!connection.token) return dialog.showModal();
      dialog.remove();
      resolve();
    });
  });
}
