"""Read from the API server with the kubelet's identity, which may read its own Node and pods."""

import asyncio
import contextlib
import http.client
import json
from typing import Any

from kubefort.errors import InvalidInput, Unavailable
from kubefort.kubeadm.certificates import KUBELET_PEM
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import paths, tls

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.kubelet import api_server
from kubefort_agent.system import Host, facts

TIMEOUT_S = 3.0


async def read(host: Host, spec: NodeSpec, path: str, max_bytes: int) -> Any:
    """Return the JSON response to a GET request, which can be a Status. Raises KubefortError if there is none."""

    def get() -> Any:
        context = tls.client_context(host.path(paths.PKI / "ca.crt"))
        context.load_cert_chain(host.resolve(KUBELET_PEM))
        server = api_server(Context(spec, facts.HostFacts())).removeprefix("https://")
        with contextlib.closing(http.client.HTTPSConnection(server, timeout=TIMEOUT_S, context=context)) as connection:
            connection.request("GET", path)
            return json.loads(connection.getresponse().read(max_bytes))

    try:
        return await asyncio.to_thread(get)
    except (json.JSONDecodeError, UnicodeError, RecursionError) as error:
        raise InvalidInput(f"cannot read {path} from the API server: it is too large or too deeply nested") from error
    except (OSError, http.client.HTTPException, ValueError) as error:
        raise Unavailable(f"cannot read {path} from the API server: {error}") from error
