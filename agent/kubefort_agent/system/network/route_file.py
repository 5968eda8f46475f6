"""The cluster's route table on disk, from which the routes return after a reboot without the coordinator."""

from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.document import decode, encode
from kubefort.model.network.routes import RouteTable, digest_of
from kubefort.system import files, log

_log = log.get("routes")


class RouteFile:
    """routes.json. `table` is None if the file is missing or damaged; the coordinator then sends the whole table."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.table: RouteTable | None = None
        self.is_saved = True
        try:
            table = decode(path.read_bytes(), RouteTable, str(path))
            if digest_of(table.routes) != table.digest:
                raise InvalidInput(f"{path}: the routes do not match their digest")
            self.table = table
        except FileNotFoundError:
            pass
        except (InvalidInput, OSError) as error:
            _log.error("cannot read the stored pod routes", error=str(error))

    @property
    def routes(self) -> dict[str, str]:
        """Pod CIDR → gateway, including the host's own CIDRs."""
        return self.table.routes if self.table else {}

    def replace(self, table: RouteTable) -> None:
        """Use a new table at once, even if the disk is full. Call `save` afterwards."""
        self.table = table
        self.is_saved = False

    def save(self) -> None:
        """Write the table if it has changed. Raises OSError."""
        if not self.is_saved:
            files.write(self._path, encode(self.table), 0o600)
            self.is_saved = True
