"""The attacks of a tenant that were known before promise 11 was kept. See `Attack` in tenant_watch.py."""

import json
import tarfile
import time
from typing import Any

import yaml

from tests.lab import Host, bundle
from tests.support.cluster.tenant import NAMESPACE, PLATFORM, Image, Tenant, digest, item, tar
from tests.support.cluster.tenant_watch import Harm
from tests.support.paths import REPOSITORY

FORKS = 3000


def balancer(name: str, annotations: dict[str, str], port: int = 80, **spec: Any) -> dict[str, Any]:
    spec = {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": False, "ports": [{"port": port}], **spec}
    return item("Service", name, {"annotations": annotations}, spec=spec)


def event(name: str, reason: str, node: str, message: str) -> dict[str, Any]:
    """Return a warning that claims to be from a node's kubelet."""
    about = {"involvedObject": {"kind": "Pod", "namespace": NAMESPACE, "name": name}, "type": "Warning"}
    now, source = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), {"component": "kubelet", "host": node}
    return item("Event", name, reason=reason, message=message, source=source, lastTimestamp=now) | about


def _from_file(tenant: Tenant, name: str) -> None:
    *others, pod = yaml.safe_load_all((REPOSITORY / f"tests/data/tenants/{name}.yaml").read_text())
    pod["spec"] |= tenant.placement
    for each in others:
        tenant.create(each)
    tenant.start(pod)


def _cpu_s(host: Host, service: str) -> int:
    return int(host.run("sh", "-c", f"ps -o times= -p $(systemctl show --value -p MainPID kubefort-{service})"))


def _busy_agent(tenant: Tenant) -> Harm:
    """A watcher that spins in its own thread delays no repair of a file, but does not do its work either."""

    def harm(_: str) -> str:
        share = (_cpu_s(tenant.node, "agent") - before) / (time.monotonic() - began)
        return f"the agent spins, on {share:.0%} of a core" if share > 0.25 else ""

    before, began = _cpu_s(tenant.node, "agent"), time.monotonic()
    return harm


def odd_subpath(tenant: Tenant) -> None:
    _from_file(tenant, "odd-subpath")
    tenant.node.run("grep", "-q", "a\x1eb", "/proc/1/mountinfo")


def made_up_token(tenant: Tenant) -> None:
    _from_file(tenant, "made-up-token")
    tenant.expect("made-up-token", "grep -q ^x.eyJ /x/token")


def nested_indexes(tenant: Tenant) -> Harm:
    image, platforms = Image(), (PLATFORM, PLATFORM | {"architecture": "s390x"})
    top = image.manifest(tar([("nested", b"x")]))
    for _ in range(21):
        top = image.document("index", manifests=[top | {"platform": each} for each in platforms])
    tenant.crash("nested-indexes", image, top)
    return _busy_agent(tenant)


def foreign_diff_ids(tenant: Tenant) -> None:
    """Claim the layer of the image that other namespaces run, with another blob."""
    with tarfile.open(bundle.ensure(tenant.operator.version) / "images/busybox.tar") as archive:
        files = {each.name: file.read() for each in archive if (file := archive.extractfile(each))}
    diff_id = json.loads(files[json.loads(files["manifest.json"])[0]["Config"]])["rootfs"]["diff_ids"][0]
    tenant.crash("foreign-diff-ids", image := Image(), image.manifest(tar([("bin/busybox", b"other")]), diff_id))


def zeros_in_zstd(tenant: Tenant) -> None:
    layer = tar([("zeros", bytes(4096))])
    frame = b"\x28\xb5\x2f\xfd\x00\x38" + (len(layer) << 3 | 1).to_bytes(3, "little") + layer  # RFC 8878: a raw block
    tenant.crash("zeros-in-zstd", image := Image(), image.manifest(frame, digest(layer), kind="tar+zstd"))


def huge_arguments(tenant: Tenant) -> None:
    """Fork a process with 6 MB of arguments 400 times. The forks share that memory."""
    forks = "for i in $(seq 400); do read x </tmp/never & done; echo $! >/tmp/last; wait"
    script = f"ulimit -s 32768; mkfifo /tmp/never; a=$(printf %0120000d 0); sh -c '{forks}' {'$a ' * 50}&"
    tenant.start(tenant.pod("huge-arguments", script))
    tenant.expect("huge-arguments", "test $(wc -c </proc/$(cat /tmp/last)/cmdline) -gt 6000000")


def many_processes(tenant: Tenant) -> Harm:
    """Stop at FORKS, because lab hosts share the machine's process IDs, and read what would have stopped the pod."""
    script = f"mkfifo /tmp/never; (for i in $(seq {FORKS}); do read x </tmp/never & done); read x </tmp/never"
    tenant.start(tenant.pod("many-processes", script))
    node, uid = tenant.node, tenant.get("pod", "many-processes")["metadata"]["uid"].replace("-", "?")
    found = node.run("find", "/sys/fs/cgroup", "-path", f"*pod{uid}*/pids.max", check=False).splitlines()
    group = min((each for each in found if each.endswith("/pids.max")), key=len).removesuffix(".max")
    total = node.read("/proc/sys/kernel/pid_max")
    limit = int(node.read(f"{group}.max").replace("max", total))
    tenant.operator.retry("the pod has forked", lambda: int(node.read(f"{group}.current")) >= min(FORKS, limit - 5), 60)
    return lambda _: "nothing keeps the pod from taking all process IDs" if limit >= int(total) else ""


def shared_address(tenant: Tenant) -> Harm:
    tenant.create(*(balancer(f"shared-{n}", {"kubefort.io/allow-shared-ip": "key"}, 1000 + n) for n in range(2000)))

    def harm(_: str) -> str:
        before = _cpu_s(host := tenant.operator.first, "coordinator")
        for n in range(4):
            tenant.kubectl("delete", "service", f"shared-{n}")
            time.sleep(1)
            host.run("kfctl", "token", "list")  # waits while a pass blocks the coordinator
        each = (_cpu_s(host, "coordinator") - before) / 4
        return f"a change of one Service costs the coordinator {each} s of CPU" if each > 1 else ""

    return harm


def forged_eviction(tenant: Tenant) -> Harm:
    tenant.create(event("a-forged-eviction", "Evicted", tenant.operator.first.name, "a-forged-eviction"))
    return lambda said: "doctor believes the Event" if "PodsEvicted" in said or "a-forged-eviction" in said else ""
