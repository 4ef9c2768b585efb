// @ts-check
// Replaces sections of a dashboard page when the server sends a new version, and closes dialogs without a reload.
// Without this script, the page shows the state at the time when it was loaded.
"use strict";

/**
 * Returns whether the user is working with an element: it has the focus, an open
 * confirmation, selected text, or selected rows.
 * @param {Element} element
 * @returns {boolean}
 */
function isInUse(element) {
  // A closed dialog leaves the focus on its button.
  const hasFocus = element.contains(document.activeElement) && !document.activeElement?.matches("summary");
  const selection = document.getSelection();
  const isSelected = selection !== null && !selection.isCollapsed && selection.containsNode(element, true);
  return (
    isSelected ||
    hasFocus ||
    element.querySelector("details[open], .pick input:checked") !== null
  );
}

/** @param {MessageEvent<string>} message */
function replace(message) {
  /** @type {{ id: string, html: string }} */
  const part = JSON.parse(message.data);
  const old = document.getElementById(part.id);
  if (old === null || isInUse(old)) return;
  const holder = document.createElement("template");
  holder.innerHTML = part.html;
  const now = holder.content.firstElementChild;
  if (now === null || old.isEqualNode(now)) return;
  const focused = [...old.querySelectorAll("summary")].findIndex((summary) => summary === document.activeElement);
  old.replaceWith(now);
  now.querySelectorAll("summary")[focused]?.focus({ preventScroll: true });
}

// A reverse proxy may serve the dashboard below a path of its own.
const root = location.pathname.replace(/(ui\/[^/]*)?$/, "");
const page = `/${location.pathname.slice(root.length)}${location.search}`;
/** @type {EventSource | undefined} */
let source;

/** Receives updates while the page is visible. A hidden page costs the server nothing. */
function follow() {
  if (document.hidden) {
    source?.close();
  } else if (source === undefined || source.readyState === EventSource.CLOSED) {
    source = new EventSource(`${root}ui/live?page=${encodeURIComponent(page)}`);
    source.addEventListener("message", replace);
  }
}

// A reload would send the form again, which replaces the token that the operator has just copied.
if (document.querySelector(".secret") !== null) history.replaceState(null, "", location.href);

document.addEventListener("visibilitychange", follow);
follow();

/** @param {Element | null} keep Element whose dialog stays open. */
function closeDialogs(keep) {
  for (const dialog of document.querySelectorAll("details.confirm[open]")) {
    if (dialog.contains(keep)) continue;
    dialog.removeAttribute("open");
    if (keep === null) dialog.querySelector("summary")?.focus();
  }
}

document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") closeDialogs(null);
});
// The keyboard must not reach the page behind an open dialog.
document.addEventListener("focusin", ({ target }) => {
  if (target instanceof Element) closeDialogs(target);
});
document.addEventListener("click", (event) => {
  if (!(event.target instanceof Element && event.target.matches(".ask .cancel"))) return;
  event.preventDefault();
  closeDialogs(null);
});
// The browser can't point at an invalid field behind the dialog of a form.
document.addEventListener("invalid", ({ target }) => closeDialogs(target instanceof Element ? target : null), true);
document.addEventListener(
  "toggle",
  ({ target }) => {
    if (!(target instanceof Element && target.matches("details.confirm[open]"))) return;
    const first = target.querySelector(".refused, input:not([type=hidden]), select, textarea, .cancel");
    if (first instanceof HTMLElement) first.focus();
  },
  true,
);
