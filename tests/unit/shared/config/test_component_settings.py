"""What cluster.yaml accepts under `components`, and what it rejects because a component could not run with it."""

from pathlib import Path

import pytest
from kubefort.config import loader, validation
from kubefort.config.flag_check import name_problems
from kubefort.config.loader import ClusterFile

API, MANAGER, SCHEDULER = "kube-apiserver", "kube-controller-manager", "kube-scheduler"
EXTERNAL = "podNetwork: external"
LOGS = "extraVolumes: [{name: log, hostPath: /log, mountPath: /log"
REMAPPED = "extraVolumes: [{name: data, hostPath: /data, mountPath: /log}]"
HIDDEN_FILE = "files: [{path: /log/a, content: ''}]"
AUTHN = "extraArgs: {authentication-config: /etc/a.yaml}"
OWN = "${KUBEFORT_HOST_ADDRESS}"


def parsed(component: str, settings: str, more: str = "") -> ClusterFile:
    text = f"apiVersion: kubefort.dev/v1\nkind: Cluster\n{more}\ncomponents:\n  {component}: {{{settings}}}\n"
    file, errors, _ = loader.problems(text, "cluster.yaml")
    assert file is not None, errors
    return file


def found(component: str, settings: str, more: str = "") -> list[tuple[str, str]]:
    problems = validation.validate(parsed(component, settings, more).cluster("v1.34.3"))
    return [(each.severity, each.path.removeprefix(f"components.{component}.")) for each in problems]


def container(component: str, fields: str) -> str:
    return f"patch: {{spec: {{containers: [{{name: {component}, {fields}}}]}}}}"


def authentication(anonymous: str) -> str:
    return f"files: [{{path: /etc/a.yaml, content: 'anonymous: {anonymous}'}}]"


def test_kubeadm_lists_and_unquoted_values_are_read_as_written() -> None:
    listed = "extraArgs: [{name: a, value: z}, {name: b, value: 1.30}, {name: a, value: y}, {name: c}]"
    assert parsed(API, listed).component(API).extra_args == {"a": ("z", "y"), "b": "1.30", "c": ""}
    settings = parsed(API, "extraArgs: {a: 0644, b: false, c: null, d: [1, 2]}, extraEnvs: [{name: A, value: 5}]")
    assert settings.component(API).extra_args == {"a": "0644", "b": "false", "c": None, "d": ("1", "2")}
    assert settings.component(API).extra_envs == {"A": "5"}


@pytest.mark.parametrize("flags", ["[--v=2]", "[{name: v, valeu: 2}]", "{v: {a: b}}", "{v: [[a]]}", "v"])
def test_malformed_flags_are_reported_with_their_line(flags: str) -> None:
    text = f"apiVersion: kubefort.dev/v1\nkind: Cluster\ncomponents: {{etcd: {{extraArgs: {flags}}}}}"
    file, errors, _ = loader.problems(text, "f")
    assert (file, [each[:4] for each in errors]) == (None, ["f:3:"])


@pytest.mark.parametrize(
    ("component", "flags", "flag"),
    [
        (API, "secure-port: 443", "secure-port"),
        (API, "secure-port: null", "secure-port"),
        (API, "bind-address: 127.0.0.1", "bind-address"),
        (API, "advertise-address: 10.0.0.1", "advertise-address"),
        (API, "anonymous-auth: false", "anonymous-auth"),
        (API, "service-cluster-ip-range: 10.0.0.0/16", "service-cluster-ip-range"),
        (API, "tls-cert-file: /etc/kubernetes/pki/own.crt", "tls-cert-file"),
        (API, "etcd-servers: null", "etcd-servers"),
        (API, "authorization-config: /etc/ssl/certs/a, authorization-mode: RBAC", "authorization-mode"),
        (API, "authorization-mode: null", "authorization-mode"),
        (API, "authorization-mode: Node", "authorization-mode"),
        (API, "authorization-mode: 'Node,rbac'", "authorization-mode"),
        (API, "authorization-mode: 'Node,RBAC,Webhook'", "authorization-mode"),
        (API, "authorization-webhook-config-file: /etc/ssl/certs/a", "authorization-webhook-config-file"),
        (API, "authentication-config: /etc/ssl/certs/a, oidc-groups-claim: g", "oidc-groups-claim"),
        (API, "oidc-issuer-url: 'https://id'", "oidc-issuer-url"),
        (API, "service-account-issuer: [a, a]", "service-account-issuer"),
        (API, "enable-admission-plugins: Priority, disable-admission-plugins: Priority", "disable-admission-plugins"),
        (API, "service-node-port-range: 32767-30000", "service-node-port-range"),
        (API, "audit-policy-file: /etc/audit.yaml", "audit-policy-file"),
        (API, "audit-policy-file: audit.yaml", "audit-policy-file"),
        (API, "audit-log-path: /etc/kubernetes/pki/audit.log", "audit-log-path"),
        (API, "audit-log-maxage: thirty", "audit-log-maxage"),
        (API, "event-ttl: 7d", "event-ttl"),
        (API, "profiling: no", "profiling"),
        (API, "feature-gates: SidecarContainers", "feature-gates"),
        (MANAGER, "cluster-cidr: 10.1.0.0/16", "cluster-cidr"),
        (MANAGER, "node-cidr-mask-size: 25", "node-cidr-mask-size"),
        (MANAGER, "allocate-node-cidrs: true", "allocate-node-cidrs"),
        (MANAGER, "secure-port: 0", "secure-port"),
        (MANAGER, "secure-port: 10250", "secure-port"),
        (SCHEDULER, "bind-address: cp1.example", "bind-address"),
        ("etcd", f"listen-peer-urls: 'https://0.0.0.0:2380,https://{OWN}:2380'", "listen-peer-urls"),
        (SCHEDULER, "config: /etc/kubernetes/pki/scheduler.yaml", "config"),
        ("etcd", "data-dir: /data", "data-dir"),
        ("etcd", "listen-client-urls: 'https://127.0.0.1:2379'", "listen-client-urls"),
        ("etcd", "listen-metrics-urls: 'https://0.0.0.0:2381'", "listen-metrics-urls"),
        ("etcd", "quota-backend-bytes: 8Gi", "quota-backend-bytes"),
        ("etcd", "heartbeat-interval: 500", "heartbeat-interval"),
        ("kubelet", "v: many", "v"),
    ],
)
def test_flag_is_rejected(component: str, flags: str, flag: str) -> None:
    assert found(component, f"extraArgs: {{{flags}}}") == [("error", f"extraArgs.{flag}")]


@pytest.mark.parametrize(
    ("component", "settings", "more", "path"),
    [
        (API, f"extraArgs: {{audit-log-path: /log/a}}, {LOGS}}}]", "", "extraArgs.audit-log-path"),
        (API, "extraArgs: {audit-log-path: /log/a}, runMode: systemd", "", "extraArgs.audit-log-path"),
        (API, f"{LOGS}}}, {{name: b, hostPath: /b, mountPath: /log/}}]", "", "extraVolumes"),
        (API, "extraVolumes: [{name: k8s-certs, hostPath: /a, mountPath: /a}]", "", "extraVolumes"),
        (API, "extraVolumes: [{name: a, hostPath: /a, mountPath: /etc/kubernetes/pki}]", "", "extraVolumes"),
        ("etcd", "extraVolumes: [{name: etcd-data, hostPath: /d, mountPath: /var/lib/etcd}]", "", "extraVolumes"),
        ("etcd", "extraEnvs: {ETCD_DATA_DIR: /d}", "", "extraEnvs.ETCD_DATA_DIR"),
        ("kubelet", "extraEnvs: {A: b}", "", "extraEnvs"),
        (API, AUTHN, authentication("{enabled: false}"), "extraArgs.authentication-config"),
        (API, AUTHN, authentication("{enabled: true, conditions: [path: /livez]}"), "extraArgs.authentication-config"),
        (API, f"extraArgs: {{oidc-ca-file: /log/a}}, {REMAPPED}", HIDDEN_FILE, "extraArgs.oidc-ca-file"),
        (API, f"extraArgs: {{bind-address: '{OWN}'}}", "vip: {address: 192.0.2.9}", "extraArgs.bind-address"),
        (API, f"extraArgs: {{bind-address: '{OWN}'}}", "loadBalancer: local", "extraArgs.bind-address"),
        ("kubelet", f"extraArgs: {{node-ip: '{OWN}'}}", "", "extraArgs.node-ip"),
        (MANAGER, "extraArgs: {node-cidr-mask-size: 12}", EXTERNAL, "podSubnets[0]"),
        (API, "patch: {containers: []}", "", "patch.containers"),
        (API, "patch: {spec: {hostNetwork: false}}", "", "patch.spec.hostNetwork"),
        (API, "patch: {spec: {containers: null}}", "", "patch.spec.containers"),
        (API, "patch: {spec: {containers: [image: a]}}", "", "patch.spec.containers[0]"),
        (API, "patch: {spec: {volumes: [{name: a, secret: {}}]}}", "", "patch.spec.volumes[0].secret"),
        (API, "patch: {metadata: {annotations: {a: 1}}}", "", "patch.metadata.annotations.a"),
        (API, container("apiserver", "tty: true"), "", "patch.spec.containers[0]"),
        (API, container(API, "env: [{name: A, value: 1}]"), "", "patch.spec.containers[0].env[0].value"),
        (API, container(API, "volumeMounts: [name: a]"), "", "patch.spec.containers[0].volumeMounts[0]"),
        (API, container(API, "resources: {limits: {cpu: 0.2}}"), "", "patch.spec.containers[0].resources.limits.cpu"),
        (API, container(API, "resources: {limits: {cpu: 1GB}}"), "", "patch.spec.containers[0].resources.limits.cpu"),
        (API, container(API, "livenessProbe: {tcpSocket: {port: 1}}"), "", "patch.spec.containers[0].livenessProbe"),
    ],
)
def test_setting_is_rejected(component: str, settings: str, more: str, path: str) -> None:
    assert found(component, settings, more) == [("error", path)]


@pytest.mark.parametrize(
    ("component", "settings", "more"),
    [
        (API, "extraArgs: {secure-port: 6443, bind-address: '::', enable-admission-plugins: null}", ""),
        (API, "extraArgs: {authorization-config: /etc/ssl/certs/a, authorization-mode: null}", ""),
        (API, "extraArgs: {disable-admission-plugins: NodeRestriction, audit-log-path: '-', event-ttl: 1h30m}", ""),
        (API, f"extraArgs: {{audit-log-path: /log/a}}, {LOGS}, readOnly: false, pathType: DirectoryOrCreate}}]", ""),
        (API, "extraVolumes: [{name: k8s-certs, hostPath: /etc/kubernetes, mountPath: /etc/kubernetes}]", ""),
        (API, AUTHN, authentication("{enabled: true, conditions: [path: /livez, path: /readyz]}")),
        (API, container(API, "resources: {limits: {cpu: 250m, memory: 2Gi}}"), ""),
        (API, "extraArgs: {runtime-config: 'api/all=true,batch/v1=true'}", ""),
        (API, f"extraArgs: {{audit-policy-file: /log/a}}, {REMAPPED}", "files: [{path: /data/a, content: ''}]"),
        (API, f"extraArgs: {{bind-address: '{OWN}', advertise-address: '{OWN}'}}", ""),
        (API, "extraArgs: {enable-admission-plugins: 'NodeRestriction,AlwaysPullImages'}", ""),
        (
            API,
            "extraArgs: {enable-admission-plugins: AlwaysPullImages, disable-admission-plugins: NodeRestriction}",
            "",
        ),
        (MANAGER, "extraArgs: {controllers: '*,-bootstrapsigner,token-cleaner-controller'}", ""),
        (MANAGER, "extraArgs: {bind-address: 0.0.0.0, secure-port: 11257}", ""),
        (MANAGER, "extraArgs: {node-cidr-mask-size: 26}", f"{EXTERNAL}\npodSubnets: [10.1.0.0/25]"),
        ("etcd", "extraArgs: {listen-metrics-urls: 'http://0.0.0.0:9381', quota-backend-bytes: 8589934592}", ""),
        ("etcd", "extraArgs: {listen-client-urls: 'https://0.0.0.0:2379', log-outputs: stderr}", "name: Prod_1.eu"),
    ],
)
def test_setting_is_accepted(component: str, settings: str, more: str) -> None:
    assert found(component, settings, more) == []


@pytest.mark.parametrize(
    "settings",
    [
        "extraArgs: {audit-log-path: /log/a}",
        "extraArgs: {audit-policy-file: /etc/a}, runMode: systemd",
        "extraArgs: {client-ca-file: /etc/kubernetes/pki/bundle.crt}",
    ],
)
def test_setting_that_starts_but_needs_care_is_a_warning(settings: str) -> None:
    assert [severity for severity, _ in found(API, settings)] == ["warning"]


@pytest.mark.parametrize(
    ("component", "flag", "value"),
    [
        (API, "requestheader-allowed-names", "aggregator"),
        (MANAGER, "controllers", "*,-ttl"),
        (MANAGER, "cluster-signing-kubelet-serving-cert-file", "/etc/kubernetes/pki/ca.crt"),
        ("etcd", "feature-gates", "StopGRPCServiceOnDefrag=true"),
    ],
)
def test_flag_that_drops_a_default_is_a_warning(component: str, flag: str, value: str) -> None:
    assert found(component, f"extraArgs: {{{flag}: '{value}'}}") == [("warning", f"extraArgs.{flag}")]


@pytest.mark.parametrize(("planes", "severity"), [(1, "warning"), (3, "error")])
def test_address_of_one_host_suits_only_a_single_control_plane(planes: int, severity: str) -> None:
    hosts = ", ".join(f"{{name: cp{n}, role: control-plane, address: 10.0.0.{n + 1}}}" for n in range(planes))
    file = parsed(SCHEDULER, "extraArgs: {bind-address: 10.0.0.1}", f"hosts: [{hosts}]")
    problems = validation.validate(file.cluster("v1.34.3"), file.hosts)
    assert [(each.severity, OWN in each.message) for each in problems] == [(severity, True)]


@pytest.mark.parametrize(
    ("version", "flags", "strict", "severities"),
    [
        ("v1.34.3", "audit-log-maxage: 1, feature-gates: SidecarContainers=true, no-such-flag: null", False, []),
        ("v1.34.3", "audit-log-max-age: 1", False, ["error"]),
        ("v1.34.3", "leader-elect: true", False, ["error"]),
        ("v1.34.3", "insecure-port: 0", False, ["error"]),
        ("v1.34.3", "feature-gates: NoSuchGate=true, enable-admission-plugins: NoSuchPlugin", False, ["error"] * 2),
        ("v1.29.4", "emulated-version: a", False, ["error"]),
        ("v1.30.3", "feature-gates: KMSv1=true, enable-logs-handler: false, apiserver-count: 3", True, []),
        ("v1.36.2", "feature-gates: 'NodeDeclaredFeatures=true,kube:PodsAPI=true'", True, []),
        ("", "feature-gates: NodeDeclaredFeatures=true", True, []),
        ("v1.34.3", "feature-gates: NodeDeclaredFeatures=true", True, ["error"]),
        ("v1.33.4", "cloud-provider: external", True, ["error"]),
        ("v1.31.4", "feature-gates: 'KMSv2=true,ValidatingAdmissionPolicy=true'", True, []),
        ("v1.32.3", "feature-gates: 'KMSv2=true,ValidatingAdmissionPolicy=true'", True, ["error"] * 2),
        ("v1.37.0", "newer-than-the-table: 1", False, ["warning"]),
        ("v1.37.0", "newer-than-the-table: 1", True, ["error"]),
    ],
)
async def test_table_decides_without_a_binary(version: str, flags: str, strict: bool, severities: list[str]) -> None:
    cluster = parsed(API, f"extraArgs: {{{flags}}}").cluster(version)
    problems = await name_problems(cluster, lambda _: Path("/no/such/binary"), strict=strict)
    assert [each.severity for each in problems] == severities


def test_file_for_a_running_cluster_keeps_the_volumes_that_it_omits() -> None:
    current = parsed(API, f"{LOGS}}}]").cluster("v1.34.3")
    text = f"apiVersion: kubefort.dev/v1\nkind: Cluster\ncomponents: {{{API}: {{extraArgs: {{oidc-ca-file: /log/a}}"
    assert loader.problems(text + "}}", "f", current)[1] == []
    assert len(loader.problems(text + ", extraVolumes: []}}", "f", current)[1]) == 1
