// Adds live updates, failover to another replica, and keyboard shortcuts. Pages also work without this script.

const root = document.documentElement.dataset.root;
const byId = (id) => document.getElementById(id);
const all = (selector) => [...document.querySelectorAll(selector)];
const main = byId("main");
const still = main?.hasAttribute("data-still");
const now = () => performance.now();

// A replica sends a heartbeat every second. It counts as lost after this long without one.
const SILENCE_MS = 4000;
// Reconnect quickly, because the DNS name may already resolve to another replica.
const RETRY_MS = 250;
const RETRY_MAX_MS = 3000;

const live = { stream: null, opened: 0, heard: now(), fresh: now(), failures: 0, beat: null, ended: false, paused: false, moving: false };
// The newest fragments that are not on the page yet, and the order of the sections.
const waiting = { html: new Map(), order: null };

// Merging

const keyOf = (node) => node.getAttribute?.("id") ?? node.getAttribute?.("data-key") ?? null;

// Updates `old` in place to match `next`, preserving focus, selections, typed text and open menus.
function merge(old, next) {
  if (old.isEqualNode(next)) return;
  if (old.nodeType !== Node.ELEMENT_NODE) {
    old.nodeValue = next.nodeValue;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (name !== "open" && !next.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const follows = old.nodeName === "PRE" && old.scrollHeight - old.scrollTop - old.clientHeight < 8;
  const keyed = new Map([...old.children].filter(keyOf).map((child) => [keyOf(child), child]));
  const plain = [...old.childNodes].filter((child) => !keyOf(child));
  arrange(old, [...next.childNodes].map((child) => {
    const match = keyOf(child) ? keyed.get(keyOf(child)) : plain.shift();
    if (match?.nodeName !== child.nodeName) return child;
    merge(match, child);
    return match;
  }));
  if (follows) old.scrollTop = old.scrollHeight;
}

// Sets the children of `parent`, without moving those that are already in position.
function arrange(parent, children) {
  const kept = new Set(children);
  for (const child of [...parent.childNodes]) if (!kept.has(child)) child.remove();
  let place = parent.firstChild;
  for (const child of children) {
    if (child === place) place = place.nextSibling;
    else parent.insertBefore(child, place);
  }
}

function show() {
  if (live.paused || !waiting.order) return;
  // A reader who has scrolled to the end of a task's tape stays at its end.
  const page = document.scrollingElement;
  const follows = byId("s-tape") && page.scrollTop > 0 && page.scrollHeight - page.scrollTop - page.clientHeight < 8;
  const elements = waiting.order.map((id) => {
    if (!waiting.html.has(id)) return byId(id);
    const template = document.createElement("template");
    template.innerHTML = waiting.html.get(id);
    const next = template.content.firstElementChild;
    if (byId(id)) merge(byId(id), next);
    return byId(id) ?? next;
  });
  arrange(byId("sections"), elements.filter((element) => element?.nodeName === "SECTION"));
  if (follows) page.scrollTop = page.scrollHeight;
  waiting.html.clear();
  waiting.order = null;
}

// The stream

function listen() {
  live.stream?.close();
  const stream = new EventSource(still ? `${root}/beats` : location.pathname + location.search);
  Object.assign(live, { stream, opened: now() });
  stream.addEventListener("beat", (event) => {
    Object.assign(live, { beat: JSON.parse(event.data), heard: now(), failures: 0, ended: false });
    if (live.beat.quorum && !live.beat.problem && !live.paused) live.fresh = now();
    tell();
  });
  stream.addEventListener("page", (event) => {
    const page = JSON.parse(event.data);
    for (const [id, html] of page.changed) waiting.html.set(id, html);
    waiting.order = page.order;
    show();
  });
  stream.addEventListener("ended", () => Object.assign(live, { ended: true, heard: now() }));
  // EventSource gives up for good after a status such as 503, so the script does all reconnecting.
  stream.onerror = () => {
    stream.close();
    const pause = Math.min(RETRY_MS * (2 ** live.failures++ - 1), RETRY_MAX_MS);
    setTimeout(() => live.stream === stream && listen(), pause + 50);
    tell();
  };
}

function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

const isLost = () => !live.ended && (now() - live.heard > SILENCE_MS || live.failures > 2);

function trouble(replica) {
  if (live.ended) return "Your session has ended. Sign in again in another tab, or with “palyra console”. This page then continues, and keeps what you have typed.";
  if (isLost()) return `${replica} is not responding. Looking for another replica…`;
  if (!live.beat) return byId("band").textContent;
  if (!live.beat.quorum) return `No quorum: ${replica} cannot reach a majority of the replicas. Changes are not possible, and this page may be out of date.`;
  return live.beat.problem;
}

// Shows which replica serves the page, and the age of its data.
function tell() {
  const replica = live.beat?.replica ?? "The replica";
  const band = trouble(replica);
  write(byId("band"), band);
  main.toggleAttribute("data-stale", Boolean(band) && !still);
  if (!live.beat) return;
  const seconds = Math.round((now() - live.fresh) / 1000);
  const age = seconds < 120 ? `${seconds} s old` : `${Math.floor(seconds / 60)} min old`;
  const [tone, text] = band ? ["warn", `from ${replica} · ${age}`] : live.paused ? ["idle", `paused · ${age}`] : ["good", `live from ${replica}`];
  byId("fresh").className = `state ${tone}`;
  write(byId("fresh"), text);
}

// Fails over to the first other replica that is ready, taking along a session ticket and any typed input.
async function handOver() {
  // Do not navigate away from a secret that is shown only once, or from a paused page.
  if (live.moving || live.paused || (still && !byId("form"))) return;
  live.moving = true;
  try {
    const other = await Promise.any(live.beat.others.map(async (one) => {
      const answer = await fetch(`${one.root}/ready`, { signal: AbortSignal.timeout(2000) });
      if (!answer.ok) throw new Error("not ready");
      return one;
    }));
    const query = byId("form") ? `?${new URLSearchParams([...new FormData(byId("form"))].filter(([name]) => name !== "secret_url"))}` : location.search;
    const next = location.pathname.slice(root.length + 1) + query;
    location.replace(`${other.root}/sign-in#${new URLSearchParams({ secret: other.ticket, next })}`);
  } catch {
    live.moving = false;
  }
}

// A failover passes typed text in the query. This removes it from the address bar and the tab's history.
function hideDrafts() {
  const address = new URL(location);
  for (const area of all("#form textarea").filter(({ name }) => address.searchParams.has(name))) {
    // An assigned value counts as typed, so live updates keep it.
    area.value = area.defaultValue;
    address.searchParams.delete(area.name);
    history.replaceState(null, "", address);
  }
}

function watch() {
  for (const clock of all("[data-left]")) {
    const left = Math.floor((clock.dataset.left - now()) / 1000);
    const minutes = `${Math.floor(left / 60)}:${String(left % 60).padStart(2, "0")}`;
    write(clock, left < 0 ? "expired" : `in ${left < 7200 ? minutes : `${Math.floor(left / 3600)} h`}`);
  }
  if (!live.stream) return;
  tell();
  if (now() - Math.max(live.heard, live.opened) > SILENCE_MS) listen();
  if (live.beat && !live.ended && (isLost() || (!live.beat.quorum && now() - live.fresh > SILENCE_MS))) handOver();
}

// A hidden tab closes its stream, so that it puts no load on the replica.
function followVisibility() {
  live.stream?.close();
  Object.assign(live, { stream: null, heard: now(), failures: 0 });
  if (!document.hidden) listen();
}

// Keyboard and mouse

function pause() {
  live.paused = !live.paused;
  write(byId("pause").firstChild, live.paused ? "Resume" : "Pause");
  show();
  tell();
}

function step(by) {
  const rows = all("tbody tr:has(a)");
  rows[Math.max(0, rows.indexOf(document.activeElement.closest("tr")) + by)]?.querySelector("a").focus();
}

// On a narrow screen, the navigation is a popover that must be opened first.
function enterNavigation() {
  if (byId("open-menu").checkVisibility()) byId("menu").togglePopover(true);
  (document.querySelector("#areas [aria-current]") ?? document.querySelector("#areas a")).focus();
}

function moveInNavigation(event) {
  const links = all("#areas ul:not([hidden]) a");
  const at = links.indexOf(event.target);
  const steps = { ArrowUp: at - 1, ArrowDown: (at + 1) % links.length, Home: 0, End: -1 };
  if (!(event.key in steps) || event.altKey) return;
  event.preventDefault();
  links.at(steps[event.key]).focus();
}

const KEYS = {
  "/": () => document.querySelector("input[type=search]")?.select(),
  "?": () => location.assign(`${root}/settings`),
  j: () => step(1),
  k: () => step(-1),
  x: () => document.activeElement.closest("tr")?.querySelector("input")?.click(),
  p: () => still || pause(),
  m: enterNavigation,
};
let lastKey = "";

// The arrow keys move within the grid of targets, and Tab leaves it.
function moveInGrid(event) {
  const cells = all("#grid a");
  const at = cells.indexOf(event.target);
  const columns = cells.filter((cell) => cell.offsetTop === cells[0].offsetTop).length;
  const [first, last] = [0, cells.length - 1];
  const steps = { ArrowLeft: at - 1, ArrowRight: at + 1, ArrowUp: at - columns, ArrowDown: at + columns, Home: first, End: last };
  if (event.key === "Tab") cells[event.shiftKey ? first : last].focus({ preventScroll: true });
  if (!(event.key in steps) || event.altKey) return;
  event.preventDefault();
  cells[steps[event.key]]?.focus();
}

function press(event) {
  if (event.target.matches("#grid a")) moveInGrid(event);
  if (event.target.matches("#areas a")) moveInNavigation(event);
  // Closing the menu returns the focus to its button, unless the focus has left the menu.
  if (event.key === "Escape" && !event.target.closest("nav")) event.target.blur();
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input:not([type=checkbox]), select, textarea")) return;
  const area = lastKey === "g" && all("[data-go]").find((link) => link.dataset.go === event.key);
  lastKey = event.key;
  const act = area ? () => area.click() : KEYS[event.key];
  if (act) event.preventDefault();
  act?.();
}

async function click({ target }) {
  if (target.closest("#pause")) pause();
  if (target.id === "tick-all") for (const tick of all("tbody input")) tick.checked = target.checked;
  if (target.matches("[data-copy]")) {
    await navigator.clipboard.writeText(target.previousElementSibling.textContent);
    write(target, "Copied");
    setTimeout(() => write(target, "Copy"), 1500);
  }
}

// Updates the CLI command shown under a form as the user edits the form.
function retype({ currentTarget: form }) {
  const quoted = (value) => (/^[\w.,:/=@-]+$/.test(value) ? value : `'${value.replaceAll("'", "'\\''")}'`);
  const values = new FormData(form);
  // In one argument of a command, commas separate labels.
  const labels = values.get("labels")?.trim().split(/,?\s+/);
  if (labels?.every((word) => /^[^=]+(=|-$)/.test(word))) values.set("labels", labels.join(","));
  // The fields of an input schema replace properties of the JSON input. Text that is not valid yet is left out.
  const parsed = (text) => { try { return JSON.parse(text); } catch { return undefined; } };
  const properties = [...form.querySelectorAll("[data-property]")].filter((field) => field.value.trim()).map((field) =>
    [parsed(field.dataset.property), field.dataset.kind === "text" ? field.value.trim() : parsed(field.value)]);
  if (properties.length) values.set("payload", JSON.stringify({ ...parsed(values.get("payload")), ...Object.fromEntries(properties) }));
  const fill = (_, option = "", name) => {
    const words = values.getAll(name).map((value) => value.trim()).filter(Boolean);
    return words.length ? `${option} ${words.map(quoted).join(" ")}` : "";
  };
  if (form.dataset.command) write(form.nextElementSibling.firstChild, form.dataset.command.replace(/( --[\w-]+)? \{(\w+)\}/g, fill));
}

// A sign-in link has its secret in the URL fragment, which is never sent to servers or proxies.
function signIn() {
  const given = new URLSearchParams(location.hash.slice(1));
  if (!given.has("secret")) return;
  history.replaceState(null, "", location.pathname);
  for (const name of ["secret", "next"]) if (given.has(name)) byId("sign-in").elements[name].value = given.get(name);
  byId("sign-in").submit();
}

document.documentElement.toggleAttribute("data-scripted", true);
if (byId("sign-in")) {
  addEventListener("hashchange", signIn);
  signIn();
} else if (main) {
  addEventListener("keydown", press);
  addEventListener("click", click);
  document.addEventListener("visibilitychange", followVisibility);
  byId("form")?.addEventListener("input", retype);
  // Submitting to a lost replica would show the browser's error page and lose the typed input.
  byId("form")?.addEventListener("submit", (event) => isLost() && event.preventDefault());
  document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  // After a decision on a task's page, return to the end of its tape.
  if (/done=(allow|deny)/.test(location.search)) document.querySelector("#s-tape li:last-child")?.scrollIntoView({ block: "center" });
  hideDrafts();
  followVisibility();
  setInterval(watch, 250);
}
