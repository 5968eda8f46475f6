"""haproxy as the load balancer of the API servers: it checks /readyz on each and passes TCP connections through."""

import re
import signal
from pathlib import Path

from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.spec import Balancer
from kubefort.model.settings.cluster import Failover
from kubefort.model.settings.defaults import HAPROXY_NAMES_DIFFER
from kubefort.system.paths import KUBERNETES, PKI

from kubefort_agent.core.components.balancer import STATUS_PORT, address, balancer, balancer_spec, servers
from kubefort_agent.core.components.component import Component, Context
from kubefort_agent.core.resources.live_file import LiveFile

CONFIG: Path = KUBERNETES / "haproxy/haproxy.cfg"
_DEFAULTS = Failover()
FRONTEND = "kubernetes-api"
FORMER_FRONTEND = "kube-apiserver"
"""The name of the backend too."""
REQUIRES_DISTINCT_NAMES = (3, 3)
"""From this version on, haproxy does not start if a frontend and a backend share a name (src/cfgparse-listen.c)."""

# If a server has just stopped, a new connection is retried on the next one at once. TCP keep-alive and tcp-ut close the
# connections to a silent host after 6 s: the kernel of a host that is only busy still acknowledges.
#
# "checks" asks the API servers. A server that times out, or whose etcd does, is down. One that responds with another
# error, for example because it is shutting down, is only drained (L7OKC). Neither closes a connection yet.
#
# A health check cannot depend on the other servers, but a frontend can. So "kube-apiserver" asks haproxy's own status
# port what to do with each server, and says in a header which server it means and what state that server is in:
#
#   200  Use it. It is ready, or none is: during an etcd leader election, most requests still succeed.
#   404  Send it no new connections, because another server is ready.
#   503  The same, and it is down. After `fall` of these in a row, close its connections: watches would wait forever.
#
# The global maxconn is higher to admit those requests. "unready" covers the moment between the answers for two servers.
_CONFIG = """\
# Written by Kubefort.
global
    log stdout format raw daemon notice
    maxconn 4100
    hard-stop-after 1h

defaults
    log global
    mode tcp
    option tcpka
    srvtcpka-idle 3s
    srvtcpka-intvl 1s
    option redispatch 1
    retries 3
    timeout connect 500ms
    timeout check 2s
    timeout client 1h
    timeout server 1h

frontend {frontend}
    bind {listen}
    maxconn 4000
    use_backend unready if {{ nbsrv(kube-apiserver) eq 0 }}
    default_backend kube-apiserver

backend kube-apiserver
    balance leastconn
    option httpchk GET /verdict
    http-check send-state
    http-check disable-on-404
    default-server tcp-ut 6s on-marked-down shutdown-sessions
    default-server check addr 127.0.0.1 port {status} inter 500ms rise 1 fall {verdicts}
{servers}

backend checks
    timeout connect 2s
    option httpchk GET /readyz
    http-check expect ! string [-]etcd
    http-check expect error-status L7OKC status 200
    default-server check check-ssl verify required ca-file {ca} verifyhost kubernetes
    default-server inter 2s fastinter 200ms downinter 1s fall {timeouts} rise 2
{servers}

{ready}

backend unready
    balance leastconn
    default-server tcp-ut 6s
{servers}

frontend status
    bind 127.0.0.1:{status}
    mode http
    timeout client 10s
    monitor-uri /healthz
    acl verdict path /verdict
    acl in-use req.fhdr(x-haproxy-server-state) -m beg UP
    http-request return status 200 if verdict {{ nbsrv(checks) eq 0 }}
{rules}
    http-request return status 200 if verdict
    http-request use-service prometheus-exporter if {{ path /metrics }}
    stats enable
    stats uri /
"""
# Only nbsrv() tells a drained server from a ready one, so each server also has a backend of its own.
_READY = """\
backend ready-{name}
    server {name} {address} track checks/{name}"""
_RULES = """\
    acl for-{name} req.fhdr(x-haproxy-server-state) -m sub name=kube-apiserver/{name};
    http-request return status 503 if verdict for-{name} !in-use !{{ srv_is_up(checks/{name}) }}
    http-request return status 404 if verdict for-{name} {{ nbsrv(ready-{name}) eq 0 }}"""


def component(context: Context) -> Component:
    """Build the host's haproxy. Its master process keeps running across reloads."""
    config_file = settings(balancer_spec(context), context.spec.cluster.failover, _frontend_name(context))
    arguments = ("-W", "-db", "-f", str(CONFIG))  # with a master process, in the foreground
    return balancer("haproxy", context, config_file, subcommand=arguments, stop_signal="SIGUSR1")


def _frontend_name(context: Context) -> str:
    """Return the frontend's name. A host with older defaults keeps its file, unless its haproxy would reject that."""
    spec = context.spec
    if spec.defaults_version >= HAPROXY_NAMES_DIFFER:
        return FRONTEND
    if spec.cluster.component("haproxy").run_mode == "systemd":
        version = context.facts.haproxy_version
    else:
        images = [artifact.ref for artifact in spec.artifacts if (artifact.kind, artifact.name) == ("image", "haproxy")]
        version = images[0].partition("@")[0].rpartition(":")[2] if images else ""
    match = re.match(r"(\d+)\.(\d+)", version)
    rejects_former_name = match is not None and (int(match[1]), int(match[2])) >= REQUIRES_DISTINCT_NAMES
    return FRONTEND if rejects_former_name else FORMER_FRONTEND


def settings(spec: Balancer, failover: Failover = _DEFAULTS, frontend: str = FRONTEND) -> LiveFile:
    """Return haproxy.cfg. The server names appear in haproxy's statistics."""
    listen = f"{address(spec)}:{spec.port}"
    if address(spec) == "::":
        listen += " v4v6"
    api_servers = servers(spec)
    # A server is down after this many failed checks in a row, which take 2 s each.
    timeouts_until_down = failover.move_after_seconds // 2
    # Its connections are closed after this many more verdicts, of which there are two a second.
    verdicts_until_reset = 2 * (failover.reset_after_seconds - failover.move_after_seconds) + 1
    text = _CONFIG.format(
        frontend=frontend,
        listen=listen,
        ca=PKI / "ca.crt",
        servers="\n".join(f"    server {server} {host_port(server)}" for server in api_servers),
        ready="\n\n".join(_READY.format(name=server, address=host_port(server)) for server in api_servers),
        rules="\n".join(_RULES.format(name=server) for server in api_servers),
        timeouts=timeouts_until_down,
        verdicts=verdicts_until_reset,
        status=STATUS_PORT,
    )
    return LiveFile(CONFIG, text.encode(), "haproxy", signal.SIGUSR2)
