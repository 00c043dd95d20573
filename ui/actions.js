// Buttons that change the cluster. Each asks first, in a dialog that stays open if the action fails.

import { h, part, patch } from "./dom.js";
import { alarm, form, report } from "./widgets.js";

/**
 * @typedef {object} Action
 * @property {string} question names what is changed, and what follows
 * @property {string | false} [obstacle] why the button is disabled
 * @property {() => Content} [fields]
 * @property {(values: Params, id: string) => Promise<string>} run returns what was done; a retry has the same `id`
 */

const dialog = /** @type {HTMLDialogElement} */ (part("dialog"));
window.addEventListener("hashchange", () => dialog.close());

/**
 * @param {string} verb
 * @param {Action} action
 */
export function button(verb, action) {
  const element = h("button", { disabled: Boolean(action.obstacle), title: action.obstacle }, verb);
  element.onclick = () => ask(verb, action);
  return element;
}

/**
 * Why the user may not change a job or a task.
 * @param {string} name
 * @param {Overview} overview
 */
export function lacksDeploy(name, { viewer }) {
  const namespace = name.includes(":") ? name.split(":")[0] : "default";
  const may = viewer.is_root || viewer.deploys_in?.includes(namespace);
  return !may && `Needs the permission deploy in the namespace ${namespace}`;
}

/**
 * @param {string} verb
 * @param {Action} action
 */
function ask(verb, { question, fields, run }) {
  const id = String(crypto.getRandomValues(new BigUint64Array(1))[0] | 1n);
  const failure = h("div", { role: "alert" });
  const back = h("button", { type: "button" }, "Back");
  back.onclick = () => dialog.close();
  const asked = form([fields?.(), back], verb, async (values) => {
    const submit = /** @type {HTMLButtonElement} */ (asked.lastChild);
    submit.disabled = true;
    try {
      report(h("p", { class: "alarm done" }, await run(values, id)));
      if (asked.isConnected) dialog.close();
    } catch (error) {
      const text = alarm(error instanceof Error ? error.message : String(error));
      if (asked.isConnected && dialog.open) patch(failure, text);
      else report(text);
    }
    submit.disabled = false;
  });
  dialog.replaceChildren(h("p", {}, question), failure, asked);
  dialog.showModal();
}
