"""Each kind of input file, saved in the usual ways, gives the clean file's result or a refusal."""

import gzip
import io
import json
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kfctl.cli.rollout_options import _read_script
from kfctl.commands.join import read_token
from kubefort.config import addon_files, host_files, kubectl_yaml, loader, manifests, power, strict_yaml
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Cluster

from tests.support.cluster_file import HEAD

Save = Callable[[str], bytes]
UTF_8: dict[str, Save] = {
    "bom": lambda text: text.encode("utf-8-sig"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
}
UTF_16: dict[str, Save] = {
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "big-endian": lambda text: ("\ufeff" + text).encode("utf-16-be"),
}
YAML: dict[str, Save] = {
    **UTF_8,
    **UTF_16,
    "tabs": lambda text: text.replace(": ", ":\t").replace(" #", "\t#").encode(),
    "separators": lambda text: f"---\n{text}---\n".encode(),
    "no-last-break": lambda text: text.rstrip().encode(),
}
CLUSTER = HEAD + "files:\n- path: /etc/motd # é\n  content: |\n    grüß\n    dich\n  mode: '0644'\n"
MANIFEST = "apiVersion: v1\nkind: ConfigMap # é\nmetadata: {name: a}\ndata:\n  text: |\n    grüß\n    dich\n  n: '1'\n"


def parse(text: str, current: Cluster | None = None) -> loader.ClusterFile:
    return loader.parse((HEAD + text).encode(), "c.yaml", current)[0]


@pytest.mark.parametrize("save", YAML.values(), ids=list(YAML))
def test_yaml_files(save: Save, tmp_path: Path) -> None:
    assert loader.parse(save(CLUSTER), "c.yaml") == loader.parse(CLUSTER.encode(), "c.yaml")
    file = tmp_path / "file.yaml"
    file.write_bytes(save(MANIFEST))
    assert manifests.load(file) == manifests.objects(MANIFEST, "")
    assert kubectl_yaml.documents(addon_files.read_values(file).decode())[0] == kubectl_yaml.documents(MANIFEST)[0]


@pytest.mark.parametrize("save", [*UTF_8.values(), *UTF_16.values()])
def test_a_stream_of_json(save: Save) -> None:
    objects = [{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}} for name in ("a", "\U0001f600")]
    assert manifests.objects(save("\n".join(json.dumps(item, indent="\t") for item in objects)), "") == objects


@pytest.mark.parametrize(
    ("written", "clean"),
    [
        ("endpoint: API.example.org", "endpoint: api.example.org:6443"),
        ("endpoint: 10.0.0.9", "endpoint: 10.0.0.9:6443"),
        ("certSans: [API.Example.org]", "certSans: [api.example.org]"),
        ("kubernetesVersion: 1.36.2", "kubernetesVersion: v1.36.2"),
        ("kubernetesVersion: 1.30", "kubernetesVersion: v1.30"),
        (
            "files: [{path: /etc/a, content: 1.50, mode: 0644}]",
            'files: [{path: /etc/a, content: "1.50", mode: "0644"}]',
        ),
        (
            "hosts: [{name: CP1, role: Control-Plane, kubeletExtraArgs: {v: 2}, labels: {gpu: true, rack: 010}}]",
            'hosts: [{name: cp1, role: control-plane, kubeletExtraArgs: {v: "2"}, labels: {gpu: "true", rack: "010"}}]',
        ),
        (
            "addons: [{name: a, chart: {repository: 'https://a.example', name: a, version: 1.10}}]",
            "addons: [{name: a, chart: {repository: 'https://a.example', name: a, version: '1.10'}}]",
        ),
        ("components: {kubelet: {extraArgs: {v: , a: b}}}", "components: {kubelet: {extraArgs: {v: null, a: b}}}"),
    ],
)
def test_a_spelling_with_one_meaning(written: str, clean: str) -> None:
    def outcome(text: str) -> object:
        checked = loader.problems(HEAD + text, "c.yaml")
        assert checked.file is not None, checked.errors
        return checked.file, [error.partition(" ")[2] for error in checked.errors]

    assert outcome(written) == outcome(clean)


def test_an_endpoint_without_a_port_keeps_the_one_in_use() -> None:
    current = Cluster("v1.36.2", endpoint="api.example.org:443")
    assert parse("endpoint: API.example.org", current).endpoint == "api.example.org:443"


def test_values_for_helm_keep_their_types() -> None:
    assert parse("addons: [{name: a, chart: {path: c}, values: {size: 1.10}}]").addons[0].values == {"size": 1.1}


@pytest.mark.parametrize("value", ["RS256,es256", "A=true,B=true", "https://a:1,https://b:2", "a, b"])
@pytest.mark.parametrize("after", ["", ", v: ''"])
def test_a_value_that_a_comma_would_cut_is_refused(value: str, after: str) -> None:
    with pytest.raises(InvalidInput) as refusal:
        strict_yaml.parse(f"é: 1\nflags: {{name: {value}{after}}}", "f")
    assert "quotes" in refusal.value.hint


@pytest.mark.parametrize("text", ["a: 1\n?", "addons:\n- values: {~: 1}", "addons:\n- values: {a: {null: 1}}"])
def test_a_null_key_is_refused_as_by_kubectl(text: str) -> None:
    with pytest.raises(InvalidInput, match=r"^f:\d:\d+: a key "):
        strict_yaml.parse(text, "f")


def test_a_tab_for_indentation_is_named() -> None:
    with pytest.raises(InvalidInput, match=r"^f:2:1: .* has a tab"):
        strict_yaml.parse(b"a:\n\tb: 1\n", "f")


@settings(max_examples=200, derandomize=True, deadline=None)
@given(st.text(alphabet="ab1: \t\r\n,{}[]-#'\"&*!|?<\\é\0", max_size=30))
def test_cluster_yaml_never_means_something_else_than_to_kubectl(text: str) -> None:
    try:
        data = strict_yaml.parse(f"addons:\n- values: {text}".encode(), "f").data
    except InvalidInput:
        return
    assert data["addons"][0]["values"] == kubectl_yaml.documents(f"addons:\n- values: {text}")[0]["addons"][0]["values"]


LOGINS = """\
registries: {a.example: {username: u, passwordFile: secret}}
proxy: {httpProxy: "http://p.example:3128", username: u, passwordFile: secret}
hosts: [{name: a, role: control-plane, bmc: {address: "ipmi://b.example", username: u, passwordFile: secret}}]
files: [{path: /etc/a, source: copied}]
"""


@pytest.mark.parametrize("save", UTF_8.values(), ids=list(UTF_8))
def test_secrets_are_text_and_files_are_copied(save: Save, tmp_path: Path) -> None:
    for name in ("secret", "copied"):
        (tmp_path / name).write_bytes(save(" pä ss\n"))
    file = parse(LOGINS)
    contents = host_files.read(file, tmp_path)
    assert contents["copied"] == save(" pä ss\n")
    for content in (contents["secret"], power.read(file.hosts, tmp_path)["secret"]):
        assert content.rstrip(b"\r\n").decode() == " pä ss"
    assert read_token(None, io.BytesIO(save("token\n"))) == "token"


@pytest.mark.parametrize("content", ["pass".encode("utf-16"), "pass".encode("utf-16-le"), "päss".encode("latin-1")])
def test_a_secret_in_another_encoding_is_refused(content: bytes, tmp_path: Path) -> None:
    for name in ("secret", "copied"):
        (tmp_path / name).write_bytes(content)
    file = parse(LOGINS)
    for read in (
        lambda: host_files.read(file, tmp_path),
        lambda: power.read(file.hosts, tmp_path),
        lambda: read_token(None, io.BytesIO(content)),
    ):
        with pytest.raises(InvalidInput, match="not UTF-8"):
            read()


@pytest.mark.parametrize("save", UTF_8.values(), ids=list(UTF_8))
def test_a_gate_script(save: Save, tmp_path: Path) -> None:
    script = tmp_path / "gate"
    script.write_bytes(save("#!/bin/sh\ntrue\n"))
    script.chmod(0o755)
    assert _read_script(str(script)) == "#!/bin/sh\ntrue\n"


def test_the_stored_form_of_a_manifest_is_one_object_on_each_line(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text(f"{MANIFEST}---\n{MANIFEST}")
    (stored,) = addon_files.read(parse("addons: [{name: a, manifests: [a.yaml]}]"), tmp_path).values()
    assert stored == addon_files.pack(manifests.load(tmp_path / "a.yaml"))
    assert len(gzip.decompress(stored).splitlines()) == 2


def test_a_kubelet_flag_with_a_line_break_is_refused() -> None:
    with pytest.raises(InvalidInput, match=r"kubeletExtraArgs\.v: must not contain a line break"):
        parse('hosts: [{name: a, role: control-plane, kubeletExtraArgs: {v: "2\\n"}}]')


def test_a_region_cannot_add_a_header() -> None:
    with pytest.raises(InvalidInput, match=r"s3\.region: must be"):
        parse('etcdSnapshots: {s3: {bucket: abc, region: "a\\nX-Other: b"}}')
