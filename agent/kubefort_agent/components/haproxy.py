"""haproxy as the load balancer of the API servers: it checks /readyz on each and passes TCP connections through."""

from __future__ import annotations

import signal
from pathlib import Path

from kubefort.kubeadm.addresses import host_port
from kubefort.model.spec import Balancer
from kubefort.system.paths import KUBERNETES, PKI

from kubefort_agent.components.balancer import STATUS_PORT, address, balancer, balancer_spec, servers
from kubefort_agent.components.component import Component, Context
from kubefort_agent.resources import LiveFile

CONFIG: Path = KUBERNETES / "haproxy/haproxy.cfg"

# If a server has just stopped, a new connection is retried on the next one at once. One /readyz status other than
# 200 is enough, so a server that is shutting down is taken out while it still responds. If no server is
# ready, as during an etcd leader election, all servers are used, because most requests still succeed.
#
# A server that responds with another status is only drained (L7OKC), and keeps its connections. One that does not
# respond is down, and its connections are closed, because their watches would wait forever. The checks have their own
# backend for the sake of a longer connect timeout, which includes their TLS handshake.
_CONFIG = """\
# Written by Kubefort.
global
    log stdout format raw daemon notice
    maxconn 4000
    hard-stop-after 1h

defaults
    log global
    mode tcp
    option tcpka
    option redispatch 1
    retries 3
    timeout connect 500ms
    timeout check 2s
    timeout client 1h
    timeout server 1h

frontend kube-apiserver
    bind {listen}
    use_backend unready if {{ nbsrv(kube-apiserver) eq 0 }}
    default_backend kube-apiserver

backend kube-apiserver
    balance leastconn
    default-server on-marked-down shutdown-sessions
{tracking}

backend checks
    timeout connect 2s
    option httpchk GET /readyz
    http-check expect error-status L7OKC status 200
    default-server check check-ssl verify required ca-file {ca} verifyhost kubernetes
    default-server inter 2s fastinter 200ms fall 2 rise 2
{servers}

backend unready
    balance leastconn
{servers}

frontend status
    bind 127.0.0.1:{status}
    mode http
    timeout client 10s
    monitor-uri /healthz
    http-request use-service prometheus-exporter if {{ path /metrics }}
    stats enable
    stats uri /
"""


def component(context: Context) -> Component:
    """Build the host's haproxy. Its master process keeps running across reloads."""
    return balancer("haproxy", context, settings(balancer_spec(context)), ("-W", "-db", "-f", str(CONFIG)), "SIGUSR1")


def settings(spec: Balancer) -> LiveFile:
    """Return haproxy.cfg. The server names appear in haproxy's statistics."""
    text = _CONFIG.format(
        listen=f"{address(spec)}:{spec.port}" + (" v4v6" if address(spec) == "::" else ""),
        ca=PKI / "ca.crt",
        servers="\n".join(f"    server {each} {host_port(each)}" for each in servers(spec)),
        tracking="\n".join(f"    server {each} {host_port(each)} track checks/{each}" for each in servers(spec)),
        status=STATUS_PORT,
    )
    return LiveFile(CONFIG, text.encode(), "haproxy", signal.SIGUSR2)
