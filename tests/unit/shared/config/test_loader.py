from pathlib import Path

import msgspec
import pytest
from kubefort.config import fields, kubectl_yaml, loader, strict_yaml
from kubefort.config.loader import ClusterFile
from kubefort.config.template import defaults
from kubefort.errors import InvalidInput

from tests.support.cluster_file import HEAD, SHAPES
from tests.support.paths import REPOSITORY


def errors(text: str) -> list[str]:
    return loader.problems(HEAD + text, "c.yaml")[1]


@pytest.mark.parametrize(("text", "expected"), SHAPES)
def test_schema_error_has_line_column_and_path(text: str, expected: str) -> None:
    found = errors(text)
    assert len(found) == 1
    assert found[0].startswith(expected)


def test_all_errors_are_reported_together() -> None:
    found = errors("nonsense: 1\ndomain: []\nhosts:\n- {name: a, role: x}\n")
    assert [line.split(": ")[0] for line in found] == ["c.yaml:3:1", "c.yaml:4:9", "c.yaml:6:19"]


def test_semantic_error_has_line_and_column() -> None:
    found = errors("serviceSubnets:\n- 10.244.0.0/20\nhosts:\n- {name: a, role: control-plane, address: 10.244.3.4}\n")
    assert found[0].startswith("c.yaml:4:3: serviceSubnets[0]: 10.244.0.0/20 overlaps podSubnets[0]")
    assert found[1].startswith("c.yaml:6:43: hosts[0].address: 10.244.3.4 is inside podSubnets[0]")


REFUSED = [
    ("a: &x [1]\nb: *x\n", "f:2:4: alias *x"),
    ("a: 1\na: 2\n", "f:2:1: duplicate key a (first set in line 1)"),
    ("x: {<<: {a: 1}}", "f:1:5: merge keys (<<) are not allowed"),
    ("a: !!python/object/apply:os.system [id]", "f:1:4: tag tag:yaml.org,2002:python"),
    ("a: !secret b", "f:1:4: tag !secret"),
    ("a: 1\n---\nb: 2\n", "f:2:1: expected a single document"),
    ("a: [1\nb: 2\n", "f:2:"),
    ("? [a]\n: 1\n", "f:1:3: a key must be a string"),
    ("[" * 100, "f:1:41: nested more than 40 levels deep"),
    ("a: .inf", "f:1:4: invalid value"),
    (b"a: \xff", "f: invalid leading UTF-8"),
    ("a: \x07", "f: "),
    ("#" * (strict_yaml.MAX_BYTES + 1), "f is larger than the limit of 1 MiB"),
]


@pytest.mark.parametrize(("text", "expected"), REFUSED, ids=range(len(REFUSED)))
def test_unsupported_yaml_is_rejected(text: str | bytes, expected: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        strict_yaml.parse(text, "f")
    assert str(caught.value).startswith(expected)


def test_alias_bomb_is_rejected_at_first_alias() -> None:
    lines = ["a0: &a0 [x, x]"] + [f"a{n}: &a{n} [*a{n - 1}, *a{n - 1}]" for n in range(1, 40)]
    with pytest.raises(InvalidInput, match=r"f:2:10: alias \*a0"):
        strict_yaml.parse("\n".join(lines), "f")


def test_all_value_types_are_parsed() -> None:
    text = "a: 1\nb: 1.5\nc: yes\nd: ~\ne: 2026-11-30\nf: [x, {g: 'h: i'}]\n"
    assert strict_yaml.parse(text, "f").data == {
        "a": 1,
        "b": 1.5,
        "c": True,
        "d": None,
        "e": "2026-11-30",
        "f": ["x", {"g": "h: i"}],
    }


SCALARS = {
    **{text: text for text in ("22:00", "5:30", "1:30.5", "52:54:00:12:34:56", "=", "<<", "2026-11-30")},
    "n": False,
    "Y": True,
    "1e3": 1000,
    "0o17": 15,
    "0644": 420,
    "08": 8,
    "'n'": "n",
    "!!str 1": "1",
}


@pytest.mark.parametrize("text", SCALARS)
def test_data_that_is_passed_on_means_what_it_means_to_kubectl(text: str) -> None:
    data = f"\n      key: {text}\n"
    content = f"kubelet:{data}kubeProxy:{data}components:\n  etcd:\n    patch:{data}addons:\n  - values:{data}"
    found, expected = strict_yaml.parse(content, "f").data, {"key": SCALARS[text]}
    assert found["kubelet"] == found["kubeProxy"] == found["components"]["etcd"]["patch"] == expected
    assert found["addons"][0]["values"] == expected


def test_keys_have_types_only_in_helm_values() -> None:
    found = strict_yaml.parse("labels: {on: a}\naddons: [{values: {a: {on: b, 'off': c}}}]", "f").data
    assert found == {"labels": {"on": "a"}, "addons": [{"values": {"a": {"true": "b", "off": "c"}}}]}


def test_strings_stay_strings_in_the_files_that_are_written() -> None:
    data = {text: text for text in (*SCALARS, "", ".inf", "+_1", "1_0e1")}
    assert kubectl_yaml.documents(kubectl_yaml.dump(data)) == [data]


def test_template_lists_every_setting_with_its_default() -> None:
    file, wrong, warnings = loader.problems(defaults(), "defaults")
    assert file == ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
    assert (wrong, warnings) == ([], [])
    keys = {line.split(":")[0] for line in defaults().splitlines() if line and line[0].isalpha()}
    assert keys == {field.encode_name for field in msgspec.structs.fields(ClusterFile)}


def test_the_commented_examples_in_the_defaults_are_valid() -> None:
    lines = defaults().splitlines()
    examples = tuple(f"{each.key}:" for each in fields.declared(ClusterFile) if each.example)
    text, inside = [], False
    for line in lines:
        inside = line.startswith(examples) or (inside and line != "")
        if not inside or line.startswith("#"):
            text.append(line.removeprefix("# ") if inside else line)
    file, wrong, _ = loader.problems("\n".join(text), "examples")
    assert wrong == []
    assert file is not None
    assert file.vip is not None
    assert file.components["kube-apiserver"].extra_args == {"audit-log-maxage": "30"}
    assert file.hosts[0].name == "cp1"


def test_the_published_schema_is_up_to_date() -> None:
    published = (REPOSITORY / "docs/reference/cluster.schema.json").read_bytes()
    assert published == loader.schema(), "run: kfctl config schema > docs/reference/cluster.schema.json"


def test_load_returns_settings_and_warnings(tmp_path: Path) -> None:
    path = tmp_path / "cluster.yaml"
    path.write_text(HEAD + "name: prod\nhosts:\n- {name: a, role: control-plane}\n- {name: b, role: control-plane}\n")
    file, warnings = loader.load(path)
    assert file.cluster("v1.36.2").kubernetes_version == "v1.36.2"
    assert file.cluster("v1.36.2").name == "prod"
    assert len(warnings) == 1
    assert "hosts: 2 control-plane hosts" in warnings[0]


@pytest.mark.parametrize("content", [None, "", "[]"])
def test_a_missing_or_empty_file_is_an_error(tmp_path: Path, content: str | None) -> None:
    path = tmp_path / "cluster.yaml"
    if content is not None:
        path.write_text(content)
    with pytest.raises(InvalidInput, match=r"cluster\.yaml"):
        loader.load(path)


@pytest.mark.parametrize(
    "setting",
    [
        'components: {kube-scheduler: {extraArgs: {secure-port: "N"}}}',
        'components: {etcd: {extraArgs: {heartbeat-interval: "N", election-timeout: "N"}}}',
        'components: {kubelet: {extraArgs: {max-pods: "N", healthz-port: "N", port: "N"}}}',
        'kubeProxy: {metricsBindAddress: "0.0.0.0:N"}',
        'endpoint: "api.example.com:N"',
        'kubernetesVersion: "v1.N.0"',
    ],
)
def test_a_number_too_long_for_python_is_handled_like_a_word(setting: str) -> None:
    assert len(errors(setting.replace("N", "9" * 5000))) == len(errors(setting.replace("N", "many")))
