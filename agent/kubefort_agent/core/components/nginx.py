"""nginx as the load balancer of the API servers: it passes TCP connections through and skips failing servers."""

import signal
from pathlib import Path

from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts.spec import Balancer
from kubefort.system.paths import KUBERNETES

from kubefort_agent.core.components.balancer import STATUS_PORT, address, balancer, balancer_spec, servers
from kubefort_agent.core.components.component import Component, Context
from kubefort_agent.core.resources.live_file import LiveFile

CONFIG: Path = KUBERNETES / "nginx/nginx.conf"

# The stream module is built into the official image; distribution packages load it from modules-enabled.
#
# nginx has no active checks, and closes no open connection. It skips a server for 3 s after two failed attempts to
# connect. If that happened to all servers, it would turn every client away, so each is also a backup without a limit.
_CONFIG = """\
# Written by Kubefort.
include /etc/nginx/modules-enabled/*.conf;
error_log stderr notice;
pid /tmp/nginx.pid;
worker_processes 2;
worker_rlimit_nofile 8192;
worker_shutdown_timeout 1h;

events {{
    worker_connections 4000;
}}

stream {{
    upstream kube-apiserver {{
        zone kube-apiserver 64k;
        least_conn;
{servers}
{backups}
    }}
    server {{
        listen {listen} so_keepalive=on;
        proxy_pass kube-apiserver;
        proxy_connect_timeout 500ms;
        proxy_timeout 1h;
        proxy_socket_keepalive on;
    }}
}}

http {{
    access_log off;
    client_body_temp_path /tmp/body;
    proxy_temp_path /tmp/proxy;
    fastcgi_temp_path /tmp/fastcgi;
    uwsgi_temp_path /tmp/uwsgi;
    scgi_temp_path /tmp/scgi;
    server {{
        listen 127.0.0.1:{status};
        location / {{
            stub_status;
        }}
    }}
}}
"""


def component(context: Context) -> Component:
    """Build the host's nginx. Its master process keeps running across reloads."""
    arguments = ("-e", "stderr", "-c", str(CONFIG), "-g", "daemon off;")
    return balancer("nginx", context, settings(balancer_spec(context)), subcommand=arguments, stop_signal="SIGQUIT")


def settings(spec: Balancer) -> LiveFile:
    """Return nginx.conf."""
    listen = host_port(address(spec), spec.port)
    endpoints = [host_port(server) for server in servers(spec)]
    text = _CONFIG.format(
        listen=listen,
        servers="\n".join(f"        server {endpoint} max_fails=2 fail_timeout=3s;" for endpoint in endpoints),
        backups="\n".join(f"        server {endpoint} max_fails=0 backup;" for endpoint in endpoints),
        status=STATUS_PORT,
    )
    return LiveFile(CONFIG, text.encode(), "nginx", signal.SIGHUP)
