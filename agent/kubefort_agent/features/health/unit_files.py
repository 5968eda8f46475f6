"""Report a unit that fails while it has a unit file or a drop-in from `files`."""

from kubefort import findings
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.host_files import unit_of

from kubefort_agent.core.watchers.watcher import FindingsUpdate, HostWatcher, Scope


class UnitFileWatcher(HostWatcher):
    """A drop-in can show its fault long after it was applied, at the next start of its unit."""

    name = "unit-files"
    interval_s = 10.0

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._failing_units: set[str] = set()

    def is_needed(self, spec: NodeSpec) -> bool:
        return any(unit_of(file.path) for file in spec.cluster.files)

    async def check(self) -> FindingsUpdate:
        spec = self._spec()
        files = spec.cluster.files if spec and spec.reaches("prepared") else ()
        failing_units = set()
        checks = []
        for file in files:
            unit = unit_of(file.path)
            if unit is None:
                continue
            state = await self._host.systemd.show(unit)
            is_trying_again = unit in self._failing_units and state.active in ("activating", "deactivating")
            if state.failing or is_trying_again:
                failing_units.add(unit)
                message = f"{unit} fails, and has the file {file.path} from `files`"
                checks.append(findings.UNIT_FILE_FAILING.check(message, parameter=file.path))
        self._failing_units = failing_units
        return checks
