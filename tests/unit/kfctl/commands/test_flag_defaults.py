import click
from kfctl.cli.rollout_options import drain_options, rollout_options
from kubefort.model.operations.operation import DrainSettings, RolloutOptions


def test_omitted_flags_mean_the_defaults_that_scheduled_operations_use() -> None:
    @click.command()
    @rollout_options
    @drain_options
    def command(rollout: RolloutOptions, drain: DrainSettings) -> tuple[RolloutOptions, DrainSettings]:
        return rollout, drain

    assert command.main([], standalone_mode=False) == (RolloutOptions(), DrainSettings())
