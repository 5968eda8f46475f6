// The page's state: the view in the URL fragment, the session, and the last answer of `kfctl dashboard`.

const POLL_MS = 2000;
const ANSWER_MS = 3000; // kfctl answers within this time even if the coordinator hangs
const TICK_MS = 500;
const TYPING_MS = 250;
const TIMEOUT_MS = 10000;

// link: "open", "closed" (kfctl does not answer) or "denied" (no session). dataFor: the fragment that `data` answers.
export const store = { view: "overview", params: {}, data: null, dataFor: "", received: 0, link: "open", draw() {} };

// Return whether the next answer is overdue: the tab was hidden, the machine slept, or kfctl hangs.
// It takes no failed request to know that. The clock may have been set back.
export const isOverdue = () => store.data !== null && Math.abs(Date.now() - store.received) > POLL_MS + ANSWER_MS;

let secret = "";
let timer = 0;
let latest = 0;

// Unlike cookies, local storage is not shared with other ports of this host. A browser may refuse to provide it.
export function saved(key, value) {
  try {
    if (value !== undefined) localStorage.setItem(key, value);
    return localStorage.getItem(key) ?? "";
  } catch {
    return value ?? "";
  }
}

export function href(view, params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value)));
  return `#/${view}${query && "?"}${query}`;
}

// Change parameters of the current view without adding to the browser's history.
export function refine(changes, { typing = false } = {}) {
  store.params = { ...store.params, page: "", ...changes };
  history.replaceState(null, "", href(store.view, store.params));
  store.draw();
  schedule(typing ? TYPING_MS : 0);
}

function get(path, bearer) {
  return fetch(path, { headers: { Authorization: `Bearer ${bearer}` }, signal: AbortSignal.timeout(TIMEOUT_MS) });
}

function schedule(delay) {
  clearTimeout(timer);
  timer = setTimeout(poll, delay);
}

async function poll() {
  const request = ++latest;
  const asked = href(store.view, store.params);
  const due = Date.now() + ANSWER_MS;
  let changes;
  try {
    const query = new URLSearchParams({ ...store.params, view: store.view });
    const response = await get(`/api/state?${query}`, (secret = saved("session") || secret));
    if (response.status === 401) changes = { link: "denied", data: null };
    else if (!response.ok) changes = { link: "closed" };
    else {
      const data = await response.json();
      // A late answer may have waited in a frozen tab or a stalled connection, so it counts as old.
      changes = { link: "open", data, dataFor: asked, received: Math.min(Date.now(), due) };
    }
  } catch {
    changes = { link: "closed" };
  }
  if (request !== latest) return;
  Object.assign(store, changes).draw();
  if (store.link !== "denied" && !document.hidden) schedule(POLL_MS);
}

async function navigate() {
  const ticket = new URLSearchParams(location.hash.slice(1)).get("ticket");
  if (ticket) {
    history.replaceState(null, "", href(store.view, store.params));
    const response = await get("/api/session", ticket).catch(() => null);
    if (response?.ok) secret = saved("session", (await response.json()).secret);
  }
  const [, view, query] = location.hash.match(/^#\/([a-z]*)\??(.*)/) ?? [];
  const moved = store.view !== (view || "overview");
  Object.assign(store, { view: view || "overview", params: Object.fromEntries(new URLSearchParams(query)) }).draw();
  if (moved && store.data) {
    document.querySelector("main").focus({ preventScroll: true });
    scrollTo(0, 0);
  }
  schedule(0);
}

export function start(draw) {
  store.draw = draw;
  addEventListener("hashchange", navigate);
  addEventListener("storage", () => schedule(0));
  document.addEventListener("visibilitychange", () => {
    draw();
    if (!document.hidden) schedule(0);
  });
  setInterval(() => isOverdue() && !document.hidden && draw(), TICK_MS);
  navigate();
}
