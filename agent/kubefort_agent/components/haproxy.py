"""haproxy before the API servers: it asks each for /readyz, and passes TCP connections on untouched."""

from __future__ import annotations

import signal
from pathlib import Path

from kubefort.kubeadm.addresses import host_port
from kubefort.model.spec import Balancer
from kubefort.system.paths import KUBERNETES, PKI

from kubefort_agent.components.balancer import STATUS_PORT, address, balancer, balancer_spec
from kubefort_agent.components.component import Component, Context
from kubefort_agent.resources import LiveFile

CONFIG: Path = KUBERNETES / "haproxy/haproxy.cfg"

# A new connection is never refused for a server that has just gone: it is tried at the next one at once. Each answer of
# /readyz other than 200 makes the next look come soon, so that a server that stops is left while it still answers.
# If none is ready, as for the moment in which etcd elects a leader, all are asked: most requests are answered then.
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
    timeout connect 2s
    timeout check 2s
    timeout client 1h
    timeout server 1h

frontend kube-apiserver
    bind {listen}
    use_backend unready if {{ nbsrv(kube-apiserver) eq 0 }}
    default_backend kube-apiserver

backend kube-apiserver
    balance leastconn
    option httpchk GET /readyz
    http-check expect status 200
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
    """The host's haproxy; its master process stays when it reads its settings again."""
    return balancer("haproxy", context, settings(balancer_spec(context)), ("-W", "-db", "-f", str(CONFIG)), "SIGUSR1")


def settings(spec: Balancer) -> LiveFile:
    """haproxy.cfg; names of servers are what its statistics show."""
    text = _CONFIG.format(
        listen=f"{address(spec)}:{spec.port}" + (" v4v6" if address(spec) == "::" else ""),
        ca=PKI / "ca.crt",
        servers="\n".join(f"    server {each} {host_port(each)}" for each in spec.servers),
        status=STATUS_PORT,
    )
    return LiveFile(CONFIG, text.encode(), "haproxy", signal.SIGUSR2)
