// Builds and updates elements. All text enters the document here, as text nodes: nothing parses markup.

import { visible } from "./format.js";

/**
 * An element. Attributes that are false or undefined are left out.
 * @param {string} tag
 * @param {Record<string, string | number | boolean | undefined>} attributes
 * @param {Content[]} content
 */
export function h(tag, attributes, ...content) {
  const isDrawn = ["svg", "path", "rect", "text"].includes(tag);
  const element = isDrawn ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) element.setAttribute(name, String(value));
  }
  element.append(...nodes(content));
  return element;
}

/** @param {string} selector of an element of index.html */
export const part = (selector) => /** @type {HTMLElement} */ (document.querySelector(selector));

/**
 * Gives an element this content, and changes only what differs: focus, selection and typed text stay.
 * @param {Element} parent
 * @param {Content} content
 */
export function patch(parent, content) {
  const wanted = nodes(content);
  wanted.forEach((next, place) => {
    const old = parent.childNodes[place];
    if (!old) parent.append(next);
    else if (
      old instanceof HTMLElement &&
      next instanceof HTMLElement &&
      old.cloneNode().isEqualNode(next.cloneNode())
    ) {
      old.onclick = next.onclick;
      old.onsubmit = next.onsubmit;
      patch(old, [...next.childNodes]);
    } else if (!old.isEqualNode(next)) old.replaceWith(next);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/**
 * What is absent becomes an empty node, so that its neighbours keep their places.
 * @param {Content} content
 * @returns {Node[]}
 */
function nodes(content) {
  if (Array.isArray(content)) return content.flatMap(nodes);
  if (content instanceof Node) return [content];
  return [new Text(content === false || content === undefined ? "" : visible(String(content)))];
}
