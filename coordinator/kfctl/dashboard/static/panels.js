// The panels that several views share.

import {
  Ago, Host, Hosts, Icon, Note, Panel, Status, Table, age, capital, clock, count, html, now, number, size, toneOf,
} from "./parts.js";

export function Findings({ findings, total = findings.length, more }) {
  if (!findings.length) return null;
  const aside = total > findings.length ? `the first ${findings.length} of ${number(total)}` : "as in kfctl doctor";
  return html`<${Panel} title="Findings" aside=${aside} more=${more}>
    ${findings.map((each) => html`<details key=${each.key} class="finding">
      <summary>
        <${Status} word=${each.severity} />
        <span>${each.host && html`<b>${each.host}: </b>`}${each.message}</span>
        <span class="muted cause">${each.detail.split("\n")[0]}</span>
      </summary>
      <dl>
        ${each.host && html`<div><dt>Host</dt><dd><${Host} name=${each.host} /></dd></div>`}
        ${each.hostsTotal > 1 && html`<div><dt>Hosts</dt><dd><${Hosts} names=${each.hosts} />
          ${each.hostsTotal > each.hosts.length && ` and ${number(each.hostsTotal - each.hosts.length)} more`}</dd></div>`}
        ${each.detail && html`<div><dt>Cause</dt><dd><blockquote>${each.detail}</blockquote></dd></div>`}
        ${each.command && html`<div><dt>Fix</dt><dd><pre>${each.command}</pre></dd></div>`}
      </dl>
    </details>`)}
  <//>`;
}

export function HostTable({ hosts, brief, empty }) {
  const columns = [
    ["Host", (host) => html`<${Host} name=${host.name} />`, "name"],
    ["Status", (host) => html`<${Status} word=${host.state} />`],
    ["Role", (host) => host.role, "tight"],
    ["Address", (host) => host.address, "tight optional"],
    ["Kubernetes", (host) => `${host.kubernetes || "–"}${host.upgradingTo && ` → ${host.upgradingTo}`}`, "tight"],
    ["Agent", (host) => host.agent || "–", "optional"],
    ["containerd", (host) => host.containerd || "–", "optional"],
    ["Last seen", (host) => html`<${Ago} time=${host.lastSeen} />`, "tight optional"],
    ["Notes", (host) => host.notes.join("; "), "muted optional"],
  ].slice(0, brief ? 5 : undefined);
  if (hosts.some((host) => host.pool)) columns.splice(3, 0, ["Pool", (host) => host.pool || "–", "tight"]);
  return html`<${Table} columns=${columns} rows=${hosts} rowKey=${(host) => host.name} empty=${empty} />`;
}

function Holder({ address: { holders, uncertain, bgp } }) {
  if (bgp && holders.length) return html`<${Hosts} names=${holders} /> <span class="muted">over BGP</span>`;
  if (holders.length === 1) return html`<${Hosts} names=${holders} />`;
  if (holders.length) return html`<${Status} word="Conflict" tone="bad" /> <${Hosts} names=${holders} />`;
  return html`<${Status} word=${uncertain ? "Unknown" : "No host"} tone=${uncertain ? "warn" : "bad"} />`;
}

export function AddressTable({ addresses, brief, empty = "The cluster has no virtual IP and no Service addresses." }) {
  const columns = [
    ["Address", (each) => each.address, "name"],
    ["Held by", (each) => html`<${Holder} address=${each} />`],
    ["Used by", (each) => each.service],
    ["Backups", (each) => html`<${Hosts} names=${each.backups} />`],
    ["Draining", (each) => html`<${Hosts} names=${each.draining} />`, "optional"],
  ];
  return html`<${Table} columns=${columns.slice(0, brief ? 4 : undefined)} rows=${addresses} rowKey=${(each) => each.address} empty=${empty} />`;
}

export function Bgp({ bgp, connected }) {
  const known = connected && !bgp.unknown;
  const state = (each) => {
    if (!known) return html`<${Status} word="Unknown" />`;
    const [word, tone] = { established: ["Established", "good"], connecting: ["Connecting", "warn"], down: ["Down", "bad"] }[each.state];
    return html`<${Status} word=${word} tone=${tone} />`;
  };
  const columns = [
    ["Peer", (each) => each.peer, "name"],
    ["Status", state],
    ["Since", (each) => html`<${Ago} time=${each.since} />`, "tight optional"],
    ["Peer AS", (each) => each.peerAs, "tight"],
    ["Local AS", (each) => each.localAs, "tight optional"],
    ["BFD", (each) => each.bfd || "off", "tight"],
    ["Cause", (each) => each.failure && `${each.failure}: ${each.evidence}`, "muted"],
  ];
  const more = bgp.announcedTotal - bgp.announced.length;
  return html`<${Panel} title="BGP">
    <${Table} columns=${columns} rows=${bgp.sessions} rowKey=${(each) => each.peer} empty="BIRD is not responding." />
    ${known && html`<${Note}>Announced: ${bgp.announced.join(", ") || "nothing"}${more > 0 && ` and ${more} more`}<//>`}
  <//>`;
}

export function Etcd({ etcd, more }) {
  const voters = etcd.members.filter((each) => !each.learner);
  const healthy = voters.filter((each) => each.healthy).length;
  const leader = etcd.members.some((each) => each.leader);
  const unknown = voters.filter((each) => each.unknown).length;
  const health = (each) => {
    if (each.unknown) return html`<${Status} word="Unknown" />`;
    return html`<${Status} word=${each.healthy ? "Healthy" : "Unhealthy"} tone=${each.healthy ? "good" : "bad"} />`;
  };
  const role = (each) => (each.leader ? html`<b>Leader</b>` : each.learner ? "Learner" : each.healthy ? "Follower" : "–");
  const columns = [
    ["Member", (each) => (each.host ? html`<${Host} name=${each.host} />` : each.name), "name"],
    ["Status", health],
    ["Role", role],
    ["Version", (each) => each.version || "–"],
    ["Database", (each) => (each.dbSize ? size(each.dbSize) : "–"), "number"],
    ["Raft index", (each) => (each.raftIndex ? number(each.raftIndex) : "–"), "number optional"],
    ["Problem", (each) => each.problem, "muted"],
  ];
  const aside = voters.length ? `${healthy} of ${voters.length} healthy, ${Math.floor(voters.length / 2) + 1} needed${unknown ? `, ${unknown} unknown` : leader ? "" : ", no leader"}` : "";
  return html`<${Panel} title="etcd" aside=${aside} more=${more}>
    ${etcd.error && html`<${Note}><${Status} word="Not current" tone="warn" /> ${etcd.error}<//>`}
    <${Table} columns=${columns.slice(0, more ? 5 : undefined)} rows=${etcd.members} rowKey=${(each) => each.name}
      empty=${etcd.loading ? "Asking the members…" : "No members are known."} />
  <//>`;
}

export function Snapshots({ snapshots, backup, more }) {
  const columns = [
    ["Snapshot", (each) => each.name, "name"],
    ["Restore test", (each) => html`<${Status} word=${each.verified ? "Verified" : "Not verified"} tone=${each.verified ? "good" : "warn"} />`],
    ["Saved", (each) => html`<${Ago} time=${each.created} />`, "tight"],
    ["Size", (each) => size(each.size), "number"],
    ["Kubernetes", (each) => each.kubernetesVersion],
    ["Revision", (each) => number(each.revision), "number optional"],
    ["In S3", (each) => (each.uploaded ? "Yes" : "No")],
  ];
  const aside = backup ? `backed up ${age(now() - backup.created)} ago` : "no backup";
  return html`<${Panel} title="Snapshots" aside=${aside} more=${more}>
    <${Table} columns=${columns.slice(0, more ? 4 : undefined)} rows=${snapshots} rowKey=${(each) => each.name}
      empty=${html`No snapshots yet. To save one, run <code>kfctl etcd snapshot save</code>.`} />
  <//>`;
}

function Remaining({ until, warnAfter }) {
  const left = until - now();
  if (left <= 0) return html`<${Status} word="Expired" tone="bad" />`;
  return html`<${Status} word=${`${age(left)} left`} tone=${now() > warnAfter ? "warn" : "good"} />`;
}

export function CertificateTable({ certificates, brief }) {
  const columns = [
    ["Certificate", (each) => each.name, "name"],
    ["Validity", (each) => html`<${Remaining} until=${each.notAfter} warnAfter=${each.warnAfter} />`],
    ["Host", (each) => html`<${Host} name=${each.host} />`, "name"],
    ["Expires", (each) => clock(each.notAfter).slice(0, brief ? 10 : 16), "tight"],
    ["Issuer", (each) => each.issuer, "optional"],
    ["Served", (each) => each.served, "optional"],
  ];
  return html`<${Table} columns=${columns.slice(0, brief ? 4 : undefined)} rows=${certificates}
    rowKey=${(each) => `${each.host}/${each.name}`} empty="No certificates to show." />`;
}

export function EventTable({ events: { rows, error }, empty = "No events yet." }) {
  const message = (each) => html`${each.message}${each.diff.length > 0 && html`
    <details><summary>${count(each.diff.length, "quoted line")}</summary><pre>${each.diff.join("\n")}</pre></details>`}`;
  const reason = (each) => (each.kind === "Warning"
    ? html`<span class="status warn"><${Icon} tone=${toneOf(each.kind)} /><span class="unseen">Warning: </span>${each.reason}</span>`
    : each.reason);
  const columns = [
    ["Host", (each) => html`<${Host} name=${each.host} />`, "name"],
    ["Reason", reason, "tight"],
    ["Time", (each) => html`<${Ago} time=${each.time} />`, "tight"],
    ["Source", (each) => each.source, "muted tight optional"],
    ["Message", message, "wide"],
  ];
  return html`
    ${error && html`<${Note}><${Status} word="Not current" tone="warn" /> ${capital(error)}<//>`}
    <${Table} columns=${columns} rows=${rows} rowKey=${(each) => each.key} empty=${empty} />`;
}
