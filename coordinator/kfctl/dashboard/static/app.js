// The frame of the page: tabs, the verdict, the state of the connection, and keyboard shortcuts.

import { render } from "./vendor/preact.mjs";
import { Icon, Meter, Note, Status, age, capital, clock, count, html, number, took } from "./parts.js";
import { href, isOverdue, saved, start, store } from "./store.js";
import { VIEWS } from "./views.js";

const TABS = [...VIEWS].filter(([, view]) => view.tab);
const THEMES = ["auto", "light", "dark"];
const PROBLEMS = {
  slow: "Waiting for the coordinator",
  unreachable: "The coordinator is unreachable",
  refused: "Your credentials are not accepted",
  failed: "Cannot read the coordinator's answer",
};
let theme = THEMES.includes(saved("theme")) ? saved("theme") : "auto";

const withCode = (text = "") => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

function nextTheme() {
  theme = saved("theme", THEMES[(THEMES.indexOf(theme) + 1) % THEMES.length]);
  draw();
}

// Return the headline. Without current data, it never says that the cluster is healthy.
function verdict() {
  const { link, data } = store;
  if (link === "denied") {
    const text = "Each URL works once. Press Enter in the terminal that runs `kfctl dashboard`, and open the new URL.";
    return { kind: "denied", tone: "idle", title: "This browser has no session", text };
  }
  const updated = data?.cluster && store.received / 1000 - data.connection.age;
  const since = updated ? `Data from ${clock(updated).slice(11)}, ${age(Date.now() / 1000 - updated)} ago` : "";
  if (link === "closed") {
    const text = "Check that the command, and any SSH port forward, is still running.";
    return { kind: "closed", tone: "bad", title: "kfctl dashboard does not respond", text, since };
  }
  if (isOverdue()) {
    const text = "If this lasts, check that the command is not suspended, and that any SSH port forward works.";
    return { kind: "overdue", tone: "warn", title: "Waiting for kfctl dashboard", text, since };
  }
  if (!data || data.connection.state === "loading") return { kind: "loading", tone: "busy", title: "Connecting to the coordinator…" };
  const { state, message, hint } = data.connection;
  if (state !== "live") {
    return { kind: state, tone: state === "slow" ? "warn" : "bad", title: PROBLEMS[state], text: capital(message), hint, since };
  }
  const { kind, errors, warnings, checkAge, checkError } = data.verdict;
  const [tone, title] = {
    empty: ["idle", "No cluster yet"],
    unhealthy: ["bad", "The cluster is unhealthy"],
    checking: ["busy", "Checking the cluster…"],
    unchecked: ["warn", "The health check has not finished"],
    healthy: ["good", "The cluster is healthy"],
  }[kind];
  if (kind === "empty") return { kind, tone, title, text: "To create one, run `kfctl init` on the first control-plane host." };
  const checked = checkError || (checkAge === null ? "a health check is running" : `health checked ${age(checkAge)} ago`);
  const parts = [errors && count(errors, "error"), warnings && count(warnings, "warning"), checked];
  return { kind, tone, title, text: capital(parts.filter(Boolean).join(" · ")) };
}

const Running = ({ operation }) => html`<div class="running-operation">
  <${Status} word="running" />
  <a href=${href("operation", { id: operation.id })}>${operation.title}</a>
  <${Meter} part=${operation.done} whole=${operation.total} />
  <span class="tight">${number(operation.done)} of ${number(operation.total)} phases · ${took(operation.seconds)}</span>
  <span class="muted cause">${operation.current}</span>
</div>`;

function Content() {
  const { data, view, params, link } = store;
  if (!data?.cluster) return null;
  if (!VIEWS.has(view)) return html`<${Note}>This view does not exist. <a href=${href("overview")}>Open the overview</a>.<//>`;
  const answered = new URLSearchParams(store.dataFor.split("?")[1]);
  const same = data.viewName === view && ["id", "name"].every((key) => (answered.get(key) ?? "") === (params[key] ?? ""));
  if (!same) return html`<${Note}>${link === "open" ? "Loading…" : "This view was not loaded."}<//>`;
  return html`<${VIEWS.get(view).component} key=${view} ...${data.view} />`;
}

function Page({ headline }) {
  const { data, view } = store;
  const cluster = data?.cluster;
  const failover = data?.connection.failover;
  const current = VIEWS.get(view)?.parent ?? view;
  const stale = Boolean(headline.since);
  return html`
    <button class="skip" onClick=${() => document.querySelector("main").focus()}>Skip to content</button>
    ${stale && html`<p class="stale-mark"><${Status} word="Stale" tone="warn" /> <span>${headline.since}</span></p>`}
    <header class="top">
      <span class="brand"><img src="/icon.svg" alt="" />Kubefort</span>
      <nav aria-label="Views">${TABS.map(([name, { tab }], at) => html`
        <a href=${href(name)} aria-current=${name === current ? "page" : null} aria-keyshortcuts=${at + 1}>${tab}</a>`)}
      </nav>
      ${cluster && !stale && html`<${Status} word="Live" tone="good" />`}
      <button onClick=${nextTheme} aria-keyshortcuts="t">Theme: ${theme}</button>
    </header>
    <div class="page">
      <section class="verdict ${headline.tone}" data-verdict=${headline.kind} aria-label="Verdict">
        <${Icon} tone=${headline.tone} />
        <div>
          <h1 aria-live="polite">${headline.title}</h1>
          <p>${withCode(headline.text)}</p>
          ${headline.hint && html`<p>${withCode(capital(headline.hint))}</p>`}
        </div>
        ${cluster?.name && !stale && html`<div class="summary">
          <div class="states">${data.states.map(([state, hosts]) => html`
            <a key=${state} href=${href("hosts", { state })}><b>${number(hosts)}</b> <${Status} word=${state} /></a>`)}
          </div>
          <p>${cluster.name} · ${cluster.kubernetes} · coordinator ${cluster.coordinator}</p>
        </div>`}
      </section>
      ${failover && html`<p class="notice" data-failover><${Status} word="Failover" tone="warn" />
        ${" "}The coordinator at ${failover.new} took over from ${failover.old}. First seen ${age(failover.age)} ago.</p>`}
      ${!stale && data?.running?.map((each) => html`<${Running} key=${each.id} operation=${each} />`)}
      <main key="main" tabindex="-1" class=${stale ? "stale" : ""}><${Content} /></main>
      <footer>
        <span>Read-only${cluster && ` · Kubefort ${cluster.kubefort}`}</span>
        <span><kbd>1</kbd>–<kbd>${TABS.length}</kbd> views <kbd>/</kbd> filter <kbd>Esc</kbd> leave the filter <kbd>t</kbd> theme</span>
      </footer>
    </div>`;
}

function draw() {
  const headline = verdict();
  document.documentElement.dataset.theme = theme;
  // A tab in the background is not updated, so its title must not keep a verdict.
  document.title = [!document.hidden && headline.title, store.data?.cluster?.name, "Kubefort"].filter(Boolean).join(" · ");
  render(html`<${Page} headline=${headline} />`, document.getElementById("app"));
}

addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.matches("input, select")) {
    if (event.key !== "Escape") return;
    document.querySelector("main").focus({ preventScroll: true });
  } else if (event.key === "/") document.querySelector("input")?.focus();
  else if (event.key === "t") nextTheme();
  else if (/^[1-9]$/.test(event.key) && TABS[event.key - 1]) location.hash = href(TABS[event.key - 1][0]);
  else return;
  event.preventDefault();
});

start(draw);
