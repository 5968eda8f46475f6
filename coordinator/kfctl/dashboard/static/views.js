// The views. Each receives the `view` of kfctl's answer (views.py).

import { AddressTable, Bgp, CertificateTable, Etcd, EventTable, Findings, HostTable, Snapshots } from "./panels.js";
import {
  Ago, Choice, Facts, Note, Pager, Panel, Search, Status, Table, age, count, html, now, number, size,
} from "./parts.js";
import { href, store } from "./store.js";
import { OperationTable, Timeline } from "./timeline.js";

const RUN_MODES = [["static-pod", "Static pod"], ["systemd", "systemd"], ["docker", "Docker"]];
const STATES = ["Ready", "NotReady", "Unreachable", "HeldOff", "Fenced", "Off", "Rebooting", "Converging", "NotJoined", "Paused", "Unknown"];
const REASONS = [["", "Any reason"], ["ChangeApplied", "Planned changes"], ["DriftRepaired", "Repaired drift"], ["Booted", "Boots"]];
const tally = (pairs) => pairs.map(([name, hosts]) => `${name || "unknown"} on ${count(hosts, "host")}`).join(", ");
const Tools = ({ page, children }) => html`<div class="tools">${children}${page && html`<${Pager} page=${page} />`}</div>`;

function Components({ components }) {
  const columns = [
    ["Component", (each) => each.name, "name"],
    ...RUN_MODES.map(([mode, heading]) => [heading, (each) => (each.modes[mode] ? number(each.modes[mode]) : "–"), "number"]),
  ];
  return html`<${Panel} title="Components" aside="hosts by run mode">
    <${Table} columns=${columns} rows=${components} empty="No components run yet." />
  <//>`;
}

const Overview = (view) => html`
  <${Findings} findings=${view.findings} total=${view.findingsTotal} more=${view.findingsTotal > view.findings.length && href("findings")} />
  <div class="columns">
    <div>
      <${Panel} title="Hosts" aside=${view.hostsTotal > view.hosts.length && "unhealthy hosts first"} more=${href("hosts")}>
        <${HostTable} hosts=${view.hosts} brief empty=${html`No hosts yet. To add one, run <code>kfctl token create</code>.`} />
        <${Facts} rows=${[["Kubernetes", tally(view.kubernetesVersions)], ["Agents", tally(view.agentVersions)]]} />
      <//>
      <${Components} components=${view.components} />
      <${Panel} title="Operations" more=${href("operations")}><${OperationTable} operations=${view.operations} brief /><//>
    </div>
    <div>
      <${Etcd} etcd=${view.etcd} more=${href("etcd")} />
      <${Panel} title="Addresses" more=${href("addresses")}><${AddressTable} addresses=${view.addresses} brief /><//>
      <${Panel} title="Certificates" aside="next to expire" more=${href("certificates")}>
        <${CertificateTable} certificates=${view.certificates} brief />
      <//>
      <${Snapshots} snapshots=${view.snapshots} backup=${view.backup} more=${href("etcd")} />
    </div>
  </div>
  <${Panel} title="Events" more=${href("events")}><${EventTable} events=${view.events} /><//>`;

const AllFindings = (view) => html`
  <${Findings} findings=${view.findings} total=${view.findingsTotal} />
  ${!view.findings.length && html`<${Panel} title="Findings"><${Note}>No problems found.<//><//>`}`;

const Hosts = (view) => html`
  <${Panel} title="Hosts" aside=${view.page && `${count(view.page.matched, "host")}, unhealthy first`}>
    <${Tools} page=${view.page}>
      <${Search} label="Filter by name" />
      <${Search} name="selector" label="Labels, such as zone=a" />
      <${Choice} name="state" label="Status" options=${[["", "Any status"], ...STATES.map((each) => [each, each])]} />
      <${Choice} name="role" label="Role" options=${[["", "Any role"], ["control-plane", "control-plane"], ["worker", "worker"]]} />
    <//>
    ${view.error && html`<${Note}><${Status} word="Error" tone="bad" /> ${view.error}<//>`}
    ${view.hosts ? html`<${HostTable} hosts=${view.hosts} empty="No host matches." />` : !view.error && html`<${Note}>Loading…<//>`}
  <//>`;

function Host({ host, loading, error, ...view }) {
  if (!host) return html`<${Panel} title="Host"><${Note}>${loading ? "Loading…" : error || `Host ${store.params.name ?? ""} not found.`}<//><//>`;
  const { facts } = view;
  const health = (each) => {
    if (each.ok === null) return html`<span class="muted">Not reported</span>`;
    if (!view.connected || each.unknown) return html`<${Status} word="Unknown" />`;
    return html`<${Status} word=${each.ok ? "Healthy" : "Unhealthy"} tone=${each.ok ? "good" : "bad"} />`;
  };
  const columns = [
    ["Component", (each) => each.name, "name"],
    ["Status", health],
    ["Run mode", (each) => each.runMode || "–", "tight"],
    ["Message", (each) => each.message, "muted"],
  ];
  return html`
    ${error && html`<${Note}><${Status} word="Not current" tone="warn" /> ${error}<//>`}
    <div class="columns">
      <${Panel} title=${host.name} aside=${html`<${Status} word=${host.state} />`}>
        <${Facts} rows=${[
          ["Role", host.role], ["Pool", host.pool], ["Address", host.address],
          ["Last seen", html`<${Ago} time=${host.lastSeen} />`],
          ["Kubernetes", `${host.kubernetes}${host.upgradingTo && ` → ${host.upgradingTo}`}`],
          ["Agent", host.agent], ["containerd", host.containerd],
          ["System", facts && [facts.os, facts.kernel, facts.architecture].filter(Boolean).join(", ")],
          ["Capacity", facts?.cpus && `${count(facts.cpus, "CPU")}, ${size(facts.memory)}`],
          ["Uptime", view.connected && view.booted && age(now() - view.booted)],
          ["Labels", view.labels.join(", ")], ["Notes", host.notes.join("; ")],
          ["Pending", view.pending.length && html`<pre>${view.pending.join("\n")}</pre>`],
        ]} />
      <//>
      <${Panel} title="Components"><${Table} columns=${columns} rows=${view.components} empty="No components run yet." /><//>
    </div>
    ${view.bgp && html`<${Bgp} bgp=${view.bgp} connected=${view.connected} />`}
    <${Findings} findings=${view.findings} />
    <${Panel} title="Events" more=${href("events", { host: host.name })}><${EventTable} events=${view.events} /><//>
    <${Panel} title="Certificates"><${CertificateTable} certificates=${view.certificates} /><//>`;
}

const Operations = (view) => html`
  <${Panel} title="Operations" aside="running first, then the newest">
    <${Tools} page=${view.page}><${Search} label="Filter operations" /><//>
    <${OperationTable} operations=${view.operations} />
  <//>`;

const Addresses = (view) => html`
  <${Panel} title="Addresses" aside="as reported by connected hosts">
    <${Tools} page=${view.page}><${Search} label="Filter by address, Service or holder" /><//>
    <${AddressTable} addresses=${view.addresses} empty=${store.params.q ? "No address matches." : undefined} />
  <//>`;

const EtcdAndSnapshots = (view) => html`
  <${Etcd} etcd=${view.etcd} /><${Snapshots} snapshots=${view.snapshots} backup=${view.backup} />`;

const Certificates = (view) => html`
  <${Panel} title="Certificates" aside="next to expire first">
    <${Tools} page=${view.page}><${Search} label="Filter by certificate or host" /><//>
    ${view.hostsListed < view.hostsTotal && html`<${Note}>
      This list has the fleet's next certificate to expire, and those of ${number(view.hostsListed)} of
      ${" "}${count(view.hostsTotal, "host")}. Open a host to see its certificates.<//>`}
    <${CertificateTable} certificates=${view.certificates} />
  <//>`;

const Events = (view) => html`
  <${Panel} title="Events" aside="newest first">
    <${Tools} page=${view.page}>
      <${Search} name="host" label="Host's full name" suggestions=${view.hosts} />
      <${Search} label="Search the text" />
      <${Choice} name="kind" label="Type" options=${[["", "All events"], ["Warning", "Warnings"]]} />
      <${Choice} name="reason" label="Reason" options=${REASONS} />
    <//>
    <${EventTable} events=${view.events} empty="No event matches." />
  <//>`;

// A view has a tab of its own, or belongs to the tab of its parent.
export const VIEWS = new Map([
  ["overview", { component: Overview, tab: "Overview" }],
  ["hosts", { component: Hosts, tab: "Hosts" }],
  ["operations", { component: Operations, tab: "Operations" }],
  ["addresses", { component: Addresses, tab: "Addresses" }],
  ["etcd", { component: EtcdAndSnapshots, tab: "etcd" }],
  ["certificates", { component: Certificates, tab: "Certificates" }],
  ["events", { component: Events, tab: "Events" }],
  ["findings", { component: AllFindings, parent: "overview" }],
  ["host", { component: Host, parent: "hosts" }],
  ["operation", { component: Timeline, parent: "operations" }],
]);
