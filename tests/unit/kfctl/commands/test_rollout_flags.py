"""Every command that starts a rollout has all of its flags."""

import click
import pytest
from kfctl.cli.rollout_options import rollout_options

from tests.support.kfctl.cli import Kfctl

COMMANDS = (
    *("upgrade apply", "upgrade rollback", "node reboot", "self-upgrade", "apply", "config edit", "restart"),
    *("address set", "certs renew", "certs rotate"),
)


@pytest.mark.parametrize("command", COMMANDS)
def test_command_has_the_rollout_flags(kfctl: Kfctl, command: str) -> None:
    flags = [each.opts[0] for each in click.command("any")(rollout_options(lambda rollout: None)).params]
    shown = kfctl(*command.split(), "--help").stdout
    assert flags
    assert [flag for flag in flags if f"\n  {flag} " not in shown] == []
