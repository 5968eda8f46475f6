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
    settings = S3("backups", f"http://{address}", prefix="prod/")
    try:
        _client(settings).make_bucket(settings.bucket)
        yield settings
    finally:
        empty(settings)
        _client(settings).remove_bucket(settings.bucket)
        server.stop()


def empty(settings: S3) -> None:
    """Delete every object in the bucket."""
    client = _client(settings)
    for stored in list(client.list_objects(settings.bucket, recursive=True)):
        client.remove_object(settings.bucket, stored.object_name or "")


def _client(settings: S3) -> Minio:
    return Minio(settings.endpoint.removeprefix("http://"), "kubefort", "very-secret", secure=False)
