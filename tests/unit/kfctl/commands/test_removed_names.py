"""A removed field or command line is refused with its upgrade step, and CHANGELOG.md has that step too."""

import re

import pytest
from kubefort.config import loader
from kubefort.migrations import removed_names
from kubefort.model.settings.addons import Addon

from tests.support.cluster_file import HEAD
from tests.support.kfctl.cli import COMMANDS, Kfctl
from tests.support.paths import REPOSITORY

MANIFEST_STEPS = removed_names.FIELDS["podNetworkManifests"]


def upgrade_steps() -> str:
    """Return the "Upgrade steps" of all versions in CHANGELOG.md."""
    changelog = (REPOSITORY / "CHANGELOG.md").read_text()
    return "".join(re.findall(r"^### Upgrade steps\n(.*?)(?=^#{1,3} |\Z)", changelog, re.MULTILINE | re.DOTALL))


@pytest.mark.parametrize(
    "name",
    [
        *removed_names.FIELDS,
        *removed_names.COMMANDS,
        *(flag for _, flag in removed_names.OPTIONS),
        *(f"{command} {old.usage}" for command, old in removed_names.ARGUMENTS.items()),
    ],
)
def test_changelog_has_a_row_for_each_removed_name(name: str) -> None:
    first_cells = re.findall(r"^\| (.+?) \|", upgrade_steps(), re.MULTILINE)
    assert [cell for cell in first_cells if re.search(f"[` ]{re.escape(name)}`", cell)]


@pytest.mark.parametrize(
    ("value", "step"),
    [
        ("[]", MANIFEST_STEPS.if_empty),
        ("", MANIFEST_STEPS.if_empty),
        ("[cni.yaml]", MANIFEST_STEPS.if_set),
        ("\n- cni.yaml", MANIFEST_STEPS.if_set),
        ("cni.yaml", MANIFEST_STEPS.if_set),
    ],
)
def test_removed_field_is_refused_with_its_position_and_step(value: str, step: str) -> None:
    (error,) = loader.problems(f"{HEAD}podNetworkManifests: {value}\n", "c.yaml").errors
    assert error.startswith("c.yaml:3:1: podNetworkManifests: ")
    assert f"; {step} (see {removed_names.WHERE_TO_READ})" in error


def test_name_of_a_removed_field_gets_no_step_at_another_path() -> None:
    (error,) = loader.problems(f"{HEAD}failover: {{podNetworkManifests: []}}\n", "c.yaml").errors
    assert removed_names.WHERE_TO_READ not in error


def test_step_for_manifests_gives_the_add_on_that_the_field_stood_for() -> None:
    (entry,) = re.findall(r"\{.*\}", MANIFEST_STEPS.if_set)
    assert f"`{entry}`" in upgrade_steps()
    content = f"{HEAD}podNetwork: manifest\naddons: [{entry.replace('FILE, ...', 'cni.yaml')}]\n"
    checked = loader.problems(content, "c.yaml")
    assert checked.errors == []
    assert checked.file is not None
    assert checked.file.addons == (Addon("pod-network", ("cni.yaml",), wait=False),)


@pytest.mark.parametrize("command", ["config validate", "apply -f", "plan -f"])
def test_commands_that_read_a_file_show_the_step(cluster, tmp_path, command):
    file = tmp_path / "cluster.yaml"
    file.write_text(f"{HEAD}podNetworkManifests: []\n")
    result = cluster.kfctl(*command.split(), file)
    assert result.exit_code == 1
    assert f"{file}:3:1: " in result.stderr
    assert MANIFEST_STEPS.if_empty in result.stderr


@pytest.mark.parametrize(
    ("line", "step"),
    [
        *removed_names.COMMANDS.items(),
        *((f"{command} {flag}", step) for (command, flag), step in removed_names.OPTIONS.items()),
        *((f"{command} {old.usage}", old.step) for command, old in removed_names.ARGUMENTS.items()),
        ("sign /root/bundle --key release.key", removed_names.COMMANDS["sign"]),
        ("help sign", removed_names.COMMANDS["sign"]),
        ("address relocate --vip 10.1.0.100 --yes", removed_names.COMMANDS["address relocate"]),
        ("address set --all --host-address=w1=10.1.0.7", removed_names.OPTIONS["address set", "--host-address"]),
        ("address set cp2 fd00::22 --timeout 5m --yes", removed_names.ARGUMENTS["address set"].step),
    ],
)
def test_removed_command_line_names_its_step_and_runs_nothing(kfctl: Kfctl, line: str, step: str) -> None:
    result = kfctl(*line.split())
    assert result.exit_code == 2
    assert step in result.stderr
    assert removed_names.WHERE_TO_READ in result.stderr


@pytest.mark.parametrize(
    "line", ["address set cp2", "address set cp2=10.0.0.22 w1", "node sign", "status --host-address"]
)
def test_other_mistakes_get_no_upgrade_step(kfctl: Kfctl, line: str) -> None:
    result = kfctl(*line.split())
    assert result.exit_code == 2
    assert removed_names.WHERE_TO_READ not in result.stderr


def test_steps_name_commands_and_flags_that_exist() -> None:
    steps = [*removed_names.COMMANDS.values(), *removed_names.OPTIONS.values()]
    steps += [old.step for old in removed_names.ARGUMENTS.values()]
    for line in re.findall(r"`kfctl ([^`]+)`", " ".join(steps)):
        (name,) = (name for name in COMMANDS if f"{line} ".startswith(f"{name} "))
        command, _ = COMMANDS[name]
        flags = {flag for parameter in command.params for flag in parameter.opts}
        assert set(re.findall(r" (-[\w-]+)", line)) <= flags, line
