"""`sysctls` and `kernelModules` in cluster.yaml, and the files that the system reads."""

import pytest
from kubefort.config import host_files, loader
from kubefort.config.kernel import MAX_MODULES, MAX_SYSCTLS
from kubefort.config.validation import validate
from kubefort.kubeadm.node_pools import with_pool
from kubefort.model.settings.cluster import Cluster, HostFile, NodePool
from kubefort.model.settings.host_files import is_unit_file, unit_of

HEAD = "apiVersion: kubefort.dev/v1\nkind: Cluster\n"
IPV6 = "podSubnets: ['fd00:1::/56']\nserviceSubnets: ['fd00:2::/112']\n"


def load(text: str) -> Cluster:
    return loader.parse((HEAD + text).encode(), "cluster.yaml")[0].cluster("v1.36.2")


def errors(text: str) -> list[str]:
    return loader.problems(HEAD + text, "cluster.yaml").errors


def test_spellings_of_one_setting_compare_equal() -> None:
    written = load(
        'sysctls: {net/ipv4/tcp_rmem: " 1\\t2   3", vm.swappiness: 010, net.ipv4.conf.eth0/1.rp_filter: 2, a.b: null}'
    )
    assert written.sysctls == {
        "net.ipv4.tcp_rmem": "1 2 3",
        "vm.swappiness": "010",
        "net/ipv4/conf/eth0.1/rp_filter": "2",
        "a.b": None,
    }


def test_a_pool_adds_overrides_and_unsets() -> None:
    cluster = load(
        "sysctls: {vm.a: 1, vm.b: 1, vm.c: 1}\nkernelModules: [a, b]\n"
        "nodePools: [{name: p, sysctls: {vm/b: 2, vm.c: null, vm.d: 2}, kernelModules: [b, c]}]"
    )
    in_pool = with_pool(cluster, cluster.node_pool("p"))
    assert in_pool.sysctls == {"vm.a": "1", "vm.b": "2", "vm.d": "2"}
    assert in_pool.kernel_modules == ("a", "b", "c")


@pytest.mark.parametrize("template", ["sysctls: {%s}", "nodePools: [{name: p, sysctls: {%s}}]"])
@pytest.mark.parametrize(
    "entry",
    [
        "net.ipv4.ip_forward: 0",
        "net/ipv4/ip_forward: 00",
        "net.ipv4.conf.all.forwarding: 0",
        "net.bridge.bridge-nf-call-iptables: 0",
        "vm.overcommit_memory: 2",
        "kernel.modules_disabled: 1",
        "user.max_net_namespaces: 0",
        "net.netfilter.nf_conntrack_max: 1000000",
        "net.ipv6.conf.eth0/1.stable_secret: '::1'",
        "vm.drop_caches: 3",
        "vm/../../../etc/passwd: a",
        "vm.//.//.etc.passwd: a",
        "/vm/a: 1",
        "vm: 1",
        "'vm.*': 1",
        "-vm.a: 1",
        '"vm.a\\nvm.b": 1',
        'vm.a: "1\\nnet.ipv4.ip_forward = 0"',
        'vm.a: "1\\u2028b"',
        "vm.a: [1]",
        "vm.a: 1, vm/a: 2",
        "vm/a: 1, vm.a: 2",
    ],
)
def test_a_refused_parameter_has_one_error_with_a_position(template: str, entry: str) -> None:
    (error,) = errors(template % entry)
    assert error.startswith("cluster.yaml:3:")
    assert "sysctls" in error


@pytest.mark.parametrize(
    ("entry", "other_settings", "is_refused"),
    [
        ("net.ipv4.ip_forward: 1", "", False),
        ("net.ipv4.ip_forward: null", "", False),
        ("net.ipv6.conf.all.disable_ipv6: 1", "", False),
        ("net.ipv6.conf.all.disable_ipv6: 1", IPV6, True),
        ("net.ipv6.conf.all.disable_ipv6: 0", IPV6, False),
        ("net.netfilter.nf_conntrack_max: 1000000", "kubeProxy: {conntrack: {maxPerCore: 0}}", False),
        ("net.netfilter.nf_conntrack_udp_timeout: 9", "", False),
        ("net.netfilter.nf_conntrack_udp_timeout: 9", "kubeProxy: {conntrack: {udpTimeout: 1m}}", True),
    ],
)
def test_what_is_refused_depends_on_the_cluster(entry: str, other_settings: str, is_refused: bool) -> None:
    assert bool(errors(f"sysctls: {{{entry}}}\n{other_settings}")) == is_refused


@pytest.mark.parametrize("name", ["", "-r", "../a", "a b=1", "a\nb", "a\n", "a" * 56])
def test_an_invalid_module_is_refused(name: str) -> None:
    assert [problem.path for problem in validate(Cluster("v1.36.2", kernel_modules=(name,)))] == ["kernelModules[0]"]


def test_the_numbers_of_entries_are_bounded() -> None:
    cluster = Cluster(
        "v1.36.2",
        sysctls={f"vm.a{number}": "1" for number in range(MAX_SYSCTLS + 1)},
        kernel_modules=tuple(f"m{number}" for number in range(MAX_MODULES + 1)),
    )
    assert [problem.path for problem in validate(cluster)] == ["sysctls", "kernelModules"]


def test_a_file_for_the_boot_causes_a_warning_only_if_it_is_new_or_changes() -> None:
    def cluster(content: str) -> Cluster:
        files = (HostFile("/etc/other", content=content), HostFile("/etc/sysctl.d/90-company.conf", content=content))
        return Cluster("v1.36.2", files=files, node_pools=(NodePool("p", files=files),))

    def warned(old: Cluster, new: Cluster) -> list[str]:
        return [problem.path for problem in host_files.reboot_warnings(old, new)]

    both = ["files[1].path", "nodePools[0].files[1].path"]
    assert warned(Cluster("v1.36.2"), cluster("a")) == both
    assert warned(cluster("a"), cluster("b")) == both
    assert warned(cluster("a"), cluster("a")) == []
    assert validate(cluster("a")) == []


@pytest.mark.parametrize(
    ("path", "is_for_systemd", "unit"),
    [
        ("/etc/systemd/system/containerd.service.d/a.conf", True, "containerd.service"),
        ("/usr/lib/systemd/system/a.timer", True, "a.timer"),
        ("/etc/systemd/system/getty@.service", True, None),
        ("/etc/systemd/system/service.d/a.conf", True, None),
        ("/etc/systemd/system/a.service.d/notes.txt", False, None),
    ],
)
def test_the_unit_of_a_file(path: str, is_for_systemd: bool, unit: str | None) -> None:
    assert (is_unit_file(path), unit_of(path)) == (is_for_systemd, unit)
