"""Run an S3 server (moto), by default on loopback."""

import contextlib
from collections.abc import Iterator

from kubefort.model.settings.cluster import S3
from minio import Minio
from moto.moto_server.threaded_moto_server import ThreadedMotoServer

CREDENTIALS = "[default]\naws_access_key_id = kubefort\naws_secret_access_key = very-secret\n"


@contextlib.contextmanager
def serving(host: str = "127.0.0.1") -> Iterator[S3]:
    """Yield the settings for an empty bucket. All servers of one process share their data."""
    server = ThreadedMotoServer(host, 0, verbose=False)
    server.start()
    address = f"{host}:{server.get_host_and_port()[1]}"
    client = Minio(address, "kubefort", "very-secret", secure=False)
    try:
        client.make_bucket("backups")
        yield S3("backups", f"http://{address}", prefix="prod/")
    finally:
        for each in [*client.list_objects("backups", recursive=True)]:
            client.remove_object("backups", each.object_name or "")
        client.remove_bucket("backups")
        server.stop()
