// Formats and small components. Preact inserts all text as text nodes, so text from hosts cannot become markup.

import htm from "./vendor/htm.mjs";
import { h } from "./vendor/preact.mjs";
import { href, refine, store } from "./store.js";

export const html = htm.bind(h);

export const number = (value) => value.toLocaleString("en-US");
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const percent = (part, whole) => `${whole > 0 ? Math.min(100, Math.max(0, (100 * part) / whole)) : 0}%`;
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

// Format an age with kubectl's units: 12s, 3m, 5h, 2d.
export function age(seconds) {
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "m"]].find(([each]) => seconds >= 2 * each) ?? [1, "s"];
  return `${number(Math.round(Math.max(0, seconds) / size))}${unit}`;
}

// Format a measured time: 0.4s, 12s, 3m 05s, 2h 10m.
export function took(seconds) {
  if (seconds < 9.95) return `${Math.max(0, seconds).toFixed(1)}s`;
  const whole = Math.round(seconds);
  const pair = (value, big, small) => `${Math.floor(value / 60)}${big} ${String(value % 60).padStart(2, "0")}${small}`;
  if (whole < 60) return `${whole}s`;
  return whole < 3600 ? pair(whole, "m", "s") : pair(Math.round(whole / 60), "h", "m");
}

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${(bytes / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

// The Swedish locale writes local time as 2026-12-26 21:30:00.
export const clock = (seconds) => new Date(seconds * 1000).toLocaleString("sv-SE");
export const now = () => store.data.cluster.time + Math.max(0, Date.now() - store.received) / 1000;
export const Ago = ({ time }) => (time ? html`<time title=${clock(time)}>${age(now() - time)} ago</time>` : "never");

// Each tone has a shape of its own, and always comes with a word.
const SHAPES = {
  good: "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13M5.2 8.2l2 2 3.6-4",
  warn: "M8 1.8 14.8 14H1.2zM8 6.5v3.2M8 11.8v.1",
  bad: "M5.3 1.5h5.4l3.8 3.8v5.4l-3.8 3.8H5.3l-3.8-3.8V5.3zM5.8 5.8l4.4 4.4m0-4.4-4.4 4.4",
  busy: "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13M8 4.5V8l2.5 1.5",
  idle: "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13M5.5 8h5",
};
const TONES = new Map(Object.entries({
  good: ["Ready", "succeeded", "done"],
  warn: ["Paused", "Unknown", "paused", "aborted", "warning", "Warning"],
  bad: ["NotReady", "Unreachable", "HeldOff", "Fenced", "Off", "failed", "error"],
  busy: ["Converging", "Rebooting", "running"],
}).flatMap(([tone, words]) => words.map((word) => [word, tone])));

export const toneOf = (word) => TONES.get(word) ?? "idle";
export const Icon = ({ tone }) =>
  html`<svg class="icon ${tone}" viewBox="0 0 16 16" aria-hidden="true"><path d=${SHAPES[tone]} /></svg>`;
export const Status = ({ word, tone = toneOf(word) }) =>
  html`<span class="status ${tone}"><${Icon} tone=${tone} />${capital(word)}</span>`;

export const Host = ({ name }) => (name ? html`<a href=${href("host", { name })}>${name}</a>` : "–");
export const Hosts = ({ names, none = "–" }) =>
  names.length ? names.map((name, at) => html`${at ? ", " : ""}<${Host} key=${name} name=${name} />`) : none;
export const Note = ({ children }) => html`<p class="note">${children}</p>`;
export const Meter = ({ part, whole, kind = "" }) =>
  html`<span class="meter" aria-hidden="true"><i class=${kind} style=${{ width: percent(part, whole) }} /></span>`;

export const Panel = ({ title, aside, more, children }) => html`
  <section class="panel" aria-label=${title}>
    <header>
      <h2>${title}</h2><span class="muted">${aside}</span>
      ${more && html`<a href=${more} aria-label="View all: ${title}">View all</a>`}
    </header>
    ${children}
  </section>`;

// columns: [heading, row => content, class]. The key of a row keeps its elements, and so the focus, across updates.
export function Table({ columns, rows, rowKey, empty }) {
  if (!rows.length) return html`<${Note}>${empty}<//>`;
  return html`<div class="scroll"><table>
    <thead><tr>${columns.map(([name, , kind]) => html`<th scope="col" class=${kind}>${name}</th>`)}</tr></thead>
    <tbody>${rows.map((row, at) => html`<tr key=${rowKey?.(row) ?? at}>
      ${columns.map(([, cell, kind]) => html`<td class=${kind}>${kind === "name" ? html`<div>${cell(row)}</div>` : cell(row)}</td>`)}
    </tr>`)}</tbody>
  </table></div>`;
}

export const Facts = ({ rows }) => html`<dl>
  ${rows.filter(([, value]) => value).map(([name, value]) => html`<div key=${name}><dt>${name}</dt><dd>${value}</dd></div>`)}
</dl>`;

export const Search = ({ name = "q", label, suggestions }) => html`
  ${suggestions && html`<datalist id="suggested-${name}">${suggestions.map((each) => html`<option key=${each} value=${each} />`)}</datalist>`}
  <input type="search" aria-label=${label} placeholder=${label} spellcheck=${false} maxlength="253" list=${suggestions && `suggested-${name}`}
    value=${store.params[name] ?? ""} onInput=${(event) => refine({ [name]: event.target.value }, { typing: true })} />`;

// options: [value, text].
export const Choice = ({ name, label, options }) => html`
  <select aria-label=${label} value=${store.params[name] ?? ""} onChange=${(event) => refine({ [name]: event.target.value })}>
    ${options.map(([value, text]) => html`<option key=${value} value=${value}>${text}</option>`)}
  </select>`;

// The buttons use aria-disabled, because a disabled button loses the focus.
export function Pager({ page: { number: current, size: length, matched } }) {
  if (matched <= length) return null;
  const last = Math.ceil(matched / length);
  const button = (text, to) => {
    const usable = to >= 1 && to <= last && to !== current;
    return html`<button aria-disabled=${!usable} onClick=${() => usable && refine({ page: String(to) })}>${text}</button>`;
  };
  return html`<nav class="pager" aria-label="Pages">
    <span>${number((current - 1) * length + 1)}–${number(Math.min(matched, current * length))} of ${number(matched)}</span>
    ${button("First", 1)}${button("Previous", current - 1)}${button("Next", current + 1)}${button("Last", last)}
  </nav>`;
}
