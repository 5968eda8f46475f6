// The list of operations, and the timeline of one operation (timeline.py).

import {
  Ago, Choice, Facts, Host, Meter, Note, Pager, Panel, Search, Status, Table, clock, count, html, number, percent, took,
} from "./parts.js";
import { href, store } from "./store.js";

const COLORS = 6;
const TICKS = [0, 0.25, 0.5, 0.75, 1];

export function OperationTable({ operations, brief }) {
  const columns = [
    ["Operation", (each) => html`<a href=${href("operation", { id: each.id })}>${each.title}</a>`, "name"],
    ["Status", (each) => html`<${Status} word=${each.status} />`],
    ["Started", (each) => (each.status === "queued" ? "–" : html`<${Ago} time=${each.created} />`), "tight"],
    ["Duration", (each) => (each.seconds ? took(each.seconds) : "–"), "number"],
    ["Phases", (each) => `${number(each.done)} of ${number(each.total)}`, "number"],
    ["ID", (each) => each.id, "muted tight optional"],
    ["Requested by", (each) => each.requestedBy, "muted optional"],
  ];
  return html`<${Table} columns=${columns.slice(0, brief ? 4 : undefined)} rows=${operations} rowKey=${(each) => each.id}
    empty="No operations to show." />`;
}

function Row({ row, from, to, color }) {
  const bars = row.phases.filter((each) => each.started && each.started + each.seconds >= from && each.started <= to);
  const place = ({ started, seconds }) => ({
    left: percent(started - from, to - from),
    width: percent(Math.min(to, started + seconds) - Math.max(from, started), to - from),
  });
  const columns = [
    ["Phase", (each) => html`<i class="swatch ${color(each.name)}" />${each.title}`, "phase"],
    ["Status", (each) => html`<${Status} word=${each.status} />`],
    ["Started", (each) => (each.started ? clock(each.started).slice(11) : "–"), "tight"],
    ["Duration", (each) => (each.started ? took(each.seconds) : "–"), "number"],
    ["Details", (each) => (each.waitingFor ? `Waiting for ${each.waitingFor}` : each.warnings), "muted"],
  ];
  return html`<details class="lane">
    <summary>
      <span class="label">${row.host || html`<i>Whole cluster</i>`}</span>
      <${Status} word=${row.status} />
      <span class="track" aria-hidden="true">${bars.map((each) => html`
        <span class="bar ${color(each.name)} ${each.status}" style=${place(each)} title="${each.title}: ${took(each.seconds)}">
          <span>${each.name}</span>
        </span>`)}
      </span>
      <span class="number">${row.seconds ? took(row.seconds) : "–"}</span>
    </summary>
    <${Table} columns=${columns} rows=${row.phases} />
    ${row.omitted > 0 && html`<${Note}>${count(row.omitted, "more phase")} not shown.<//>`}
    ${row.host && html`<${Note}>Open host <${Host} name=${row.host} /><//>`}
  </details>`;
}

export function Timeline({ operation, timeline, loading, error }) {
  if (!timeline) {
    const text = loading ? "Loading…" : error || `Operation ${store.params.id ?? ""} not found. The coordinator deletes old operations.`;
    return html`<${Panel} title="Operation"><${Note}>${text}<//><//>`;
  }
  const { steps, slowest, rows, start, end } = timeline;
  const ranks = new Map(steps.map((each, rank) => [each.name, rank]));
  const color = (name) => (ranks.get(name) < COLORS ? `step${ranks.get(name)}` : "other");
  const top = steps.slice(0, COLORS);
  const rest = steps.slice(COLORS);
  const totals = [
    ...top,
    ...(rest.length ? [{ name: count(rest.length, "other step"), seconds: rest.reduce((sum, each) => sum + each.seconds, 0) }] : []),
    ...(timeline.idle >= 1 ? [{ name: "between phases, or stopped", seconds: timeline.idle }] : []),
  ];
  const whole = Math.max(operation.seconds, ...totals.map((each) => each.seconds));
  const stepColumns = [
    ["Step", (each) => html`<i class="swatch ${color(each.name)}" />${each.name}`, "tight"],
    ["Share", (each) => html`<${Meter} part=${each.seconds} whole=${whole} kind=${color(each.name)} />`, "wide"],
    ["%", (each) => Math.round((100 * each.seconds) / (whole || 1)), "number"],
    ["Runs", (each) => (each.runs ? number(each.runs) : ""), "number optional"],
    ["Total", (each) => took(each.seconds), "number"],
  ];
  const hostColumns = [
    ["Host", (each) => html`<${Host} name=${each.host} />`, "name"],
    ["Time", (each) => html`<${Meter} part=${each.seconds} whole=${slowest[0].seconds} kind=${color(each.step)} />`, "wide"],
    ["Longest step", (each) => each.step, "muted tight"],
    ["Total", (each) => took(each.seconds), "number"],
  ];
  return html`
    <${Panel} title=${operation.title} aside=${html`<${Status} word=${operation.status} />`}>
      ${error && html`<${Note}><${Status} word="Not current" tone="warn" /> ${error}<//>`}
      <div class="inline"><${Facts} rows=${[
        ["ID", operation.id], ["Requested by", operation.requestedBy],
        ["Started", operation.status !== "queued" && clock(operation.created)], ["Waits for", operation.status === "queued" && operation.after],
        ["Duration", operation.seconds && took(operation.seconds)], ["Phases", `${number(operation.done)} of ${number(operation.total)} done`],
      ]} /></div>
      ${(operation.error || operation.hint) && html`<${Facts} rows=${[
        ["Cause", operation.error && html`<blockquote>${operation.error}</blockquote>`],
        ["Fix", operation.hint && html`<pre>${operation.hint}</pre>`],
      ]} />`}
    <//>
    <div class="columns">
      <${Panel} title="Time by step"><${Table} columns=${stepColumns} rows=${totals} empty="No phase has started." /><//>
      <${Panel} title="Slowest hosts" aside=${timeline.median > 0 && `median ${took(timeline.median)}`}>
        <${Table} columns=${hostColumns} rows=${slowest} rowKey=${(each) => each.host} empty="No phase has run on a single host or a batch." />
      <//>
    </div>
    <${Panel} title="Timeline" aside="open a row for its phases">
      <div class="tools">
        <${Search} label="Filter by host" />
        <${Choice} name="sort" label="Order" options=${[["", "In rollout order"], ["slowest", "Slowest first"]]} />
        <${Pager} page=${timeline.page} />
      </div>
      ${rows.length > 0 && end > start && html`<div class="axis" aria-hidden="true">
        <span>${TICKS.map((at) => html`<span>+${took(start - operation.created + at * (end - start))}</span>`)}</span>
      </div>`}
      ${rows.map((row) => html`<${Row} key=${row.host} row=${row} from=${start} to=${end} color=${color} />`)}
      ${!rows.length && html`<${Note}>${operation.total ? "No host matches." : "The operation has no phases yet."}<//>`}
    <//>`;
}
