// Asks the server for the page that the address names, keeps it up to date, and sends its forms.
// The server writes all HTML. An address looks like `#limits?filter=shop`.

const REFRESH_MS = 2000;
const ANSWER_MS_MAX = 10000;
const TOAST_MS = 6000;
const TYPING_PAUSE_MS = 150;

const $ = (selector) => document.querySelector(selector);
const [main, failure, dialog] = [$("main"), $("#failure"), $("dialog")];

function address() {
  const [page, query] = location.hash.slice(1).split("?");
  return { page: page || "overview", ...Object.fromEntries(new URLSearchParams(query)) };
}

const hashOf = ({ page, ...fields }) => `#${page}?${new URLSearchParams(fields)}`;

async function post(path, fields) {
  const headers = { "content-type": "application/json" };
  if (sessionStorage.token) headers.authorization = `Bearer ${sessionStorage.token}`;
  const request = { method: "POST", headers, body: JSON.stringify(fields) };
  const answer = await fetch(path, { ...request, signal: AbortSignal.timeout(ANSWER_MS_MAX) }).catch(() => {
    throw new Error("This node is not responding");
  });
  if (answer.ok) return answer.text();
  const body = await answer.json().catch(() => ({}));
  throw new Error(body.error?.message ?? `The server responded with HTTP ${answer.status}`, { cause: answer.status });
}

function parse(html) {
  const { content } = Object.assign(document.createElement("template"), { innerHTML: html });
  for (const time of content.querySelectorAll("time")) {
    const at = new Date(time.dateTime);
    const day = at.toDateString() === new Date().toDateString() ? {} : { month: "short", day: "numeric" };
    const clock = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" };
    const year = at.getFullYear() === new Date().getFullYear() ? {} : { year: "numeric" };
    time.textContent = at.toLocaleString("en", { ...year, ...day, ...clock, timeZoneName: "short" });
  }
  return content;
}

// Changes only what differs. So the focus, selected text, open forms and their answers all stay.
function update(parent, wanted) {
  const nodes = [...wanted.childNodes];
  nodes.forEach((node, index) => {
    const here = parent.childNodes[index] ?? null;
    const old = node.id ? [...parent.children].find((child) => child.id === node.id) : here;
    if (old?.nodeName !== node.nodeName || old.id !== node.id) return parent.insertBefore(node, here);
    if (old !== here) parent.insertBefore(old, here);
    if (old.isEqualNode(node) || old.nodeName === "OUTPUT") return;
    if (old.nodeType === Node.TEXT_NODE) return (old.data = node.data);
    for (const name of old.getAttributeNames()) {
      if (name !== "open" && !node.hasAttribute(name)) old.removeAttribute(name);
    }
    for (const { name, value } of node.attributes) old.setAttribute(name, value);
    update(old, node);
  });
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
}

let timer;
let latest = 0;
let isNewPage = true;
let needsToken = false;

async function refresh() {
  clearTimeout(timer);
  const turn = ++latest;
  const answer = await post("v1/console", address()).catch((error) => error);
  if (turn !== latest) return;
  const hasFailed = answer instanceof Error;
  needsToken = answer.cause === 401;
  if (isNewPage || needsToken) main.replaceChildren();
  failure.hidden = !hasFailed;
  main.classList.toggle("stale", hasFailed);
  // Do not ask again: each wrong token slows down all clients at this address.
  if (needsToken) return askForToken();
  if (hasFailed) failure.textContent = `${answer.message}.${main.firstChild ? " The data below is stale." : ""}`;
  else show(parse(answer));
  timer = setTimeout(() => document.hidden || refresh(), REFRESH_MS);
}

function show(page) {
  // If the entries of a list change places, the focus goes with its entry.
  const link = main.querySelector("a:focus");
  const href = link?.href;
  update(main, page);
  if (link?.href !== href) [...main.querySelectorAll("a")].find((a) => a.href === href)?.focus();
  // What the server has chosen becomes part of the address, so a refresh does not choose again.
  const kept = main.querySelector("[data-keep]");
  if (kept && !address()[kept.name]) history.replaceState(null, "", hashOf({ ...address(), [kept.name]: kept.value }));
  document.title = `${$("h1")?.textContent} · Tollkeeper`;
  isNewPage = false;
}

function open() {
  for (const link of document.querySelectorAll("nav a")) {
    link.setAttribute("aria-current", link.hash === `#${address().page}` && "page");
  }
  $("#account").textContent = sessionStorage.token ? "Sign out" : "Sign in";
  $("#search").form.reset();
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
  isNewPage = true;
  refresh();
}

function askForToken() {
  failure.textContent = sessionStorage.token ? "The token is not valid." : "Sign in to see this page.";
  dialog.showModal();
}

let toastTimer;

function toast(text, kind) {
  Object.assign($("#toast"), { textContent: text, className: `notice ${kind}` });
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => $("#toast").replaceChildren(), TOAST_MS);
}

// Sends a form to `data-post`, with the fields in `data-with`. It shows the answer, or `data-done`.
async function send(form, fields) {
  const output = form.querySelector("output");
  try {
    const answer = await post(form.dataset.post, { ...JSON.parse(form.dataset.with ?? "{}"), ...fields });
    if (output) return output.replaceChildren(parse(answer));
    toast(form.dataset.done, "good");
    // A tier that was chosen only to look would hide the new one.
    if (fields.tier) history.replaceState(null, "", hashOf({ ...address(), tier: "" }));
    form.reset();
    form.closest("details")?.removeAttribute("open");
    refresh();
  } catch (error) {
    output?.replaceChildren();
    toast(`${error.message}.`, "bad");
  }
}

addEventListener("submit", (event) => {
  event.preventDefault();
  const form = event.target;
  const fields = Object.fromEntries(new FormData(form));
  if (form.dataset.post) return send(form, fields);
  form.reset();
  if (form.dataset.go) return location.assign(hashOf({ page: form.dataset.go, ...fields }));
  sessionStorage.token = fields.token.trim();
  dialog.close();
  open();
});

const suggestionsOf = (element) => element.closest("form")?.querySelector(".suggestions");
let typingTimer;

async function suggest(input) {
  const who = input.value;
  // The page itself reports a node that does not answer.
  const answer = who && !needsToken ? await post("v1/console", { page: "suggestions", who }).catch(() => "") : "";
  if (input.value === who) suggestionsOf(input).replaceChildren(parse(answer));
}

addEventListener("input", ({ target }) => {
  if (!suggestionsOf(target)) return;
  clearTimeout(typingTimer);
  typingTimer = setTimeout(suggest, TYPING_PAUSE_MS, target);
});
addEventListener("reset", ({ target }) => suggestionsOf(target)?.replaceChildren());
// Safari gives a clicked link no focus, so the list would close before the click.
addEventListener("mousedown", (event) => event.target.closest(".suggestions") && event.preventDefault());
addEventListener("keydown", (event) => {
  const list = suggestionsOf(event.target);
  if (!list) return;
  const stops = [...list.parentNode.querySelectorAll("input, a")];
  if (event.key === "Escape") {
    stops[0].focus();
    list.replaceChildren();
  }
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step) return;
  event.preventDefault();
  stops.at((stops.indexOf(event.target) + step) % stops.length).focus();
});

// A control with a name, outside of forms, changes that field of the address.
function choose({ name, value, form }) {
  if (!name || form) return;
  history.replaceState(null, "", hashOf({ ...address(), [name]: value }));
  refresh();
}

main.addEventListener("input", ({ target }) => choose(target));
main.addEventListener("click", ({ target }) => target.matches("button") && choose(target));
main.addEventListener("toggle", ({ target }) => target.querySelector(target.open ? "input, select" : "summary").focus(), true);
$("#cancel").addEventListener("click", () => dialog.close());
$("#account").addEventListener("click", () => {
  if (!sessionStorage.token) return dialog.showModal();
  sessionStorage.clear();
  open();
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, textarea")) return;
  event.preventDefault();
  $("#search").focus();
});
addEventListener("hashchange", open);
addEventListener("visibilitychange", () => document.hidden || dialog.open || refresh());
open();
