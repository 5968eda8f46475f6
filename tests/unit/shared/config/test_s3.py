"""The rules for `etcdSnapshots.s3`, and its credentials file."""

from pathlib import Path

import pytest
from kubefort.config import host_files, loader, s3
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import S3, Cluster, EtcdSnapshots

HEADER = "apiVersion: kubefort.dev/v1\nkind: Cluster\n"
RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
KEYS = "[default]\naws_access_key_id = access\naws_secret_access_key = very%secret#1\n"
NO_STORE = EtcdSnapshots()
WITHOUT_RECIPIENTS = EtcdSnapshots(s3=S3("backups"))
WITH_RECIPIENTS = EtcdSnapshots(s3=S3("backups"), recipients=(RECIPIENT,))


@pytest.mark.parametrize(
    ("current", "written", "is_valid"),
    [
        (None, "{s3: {bucket: backups}}", False),
        (None, f"{{s3: {{bucket: backups}}, recipients: [{RECIPIENT}]}}", True),
        (NO_STORE, "{s3: {bucket: backups}}", False),
        (WITHOUT_RECIPIENTS, "{s3: {bucket: backups}}", True),
        (WITHOUT_RECIPIENTS, "{retention: 20}", True),
        (WITHOUT_RECIPIENTS, "{s3: {bucket: backups, region: eu-west-1, credentialsFile: keys}}", True),
        (WITHOUT_RECIPIENTS, "{s3: {bucket: other}}", False),
        (WITH_RECIPIENTS, "{s3: {bucket: other}}", True),
        (WITH_RECIPIENTS, "{recipients: []}", False),
        (WITH_RECIPIENTS, "{recipients: [], s3: null}", True),
    ],
)
def test_only_a_new_store_needs_recipients(current: EtcdSnapshots | None, written: str, is_valid: bool) -> None:
    cluster = Cluster("v1.36.2", etcd_snapshots=current) if current else None
    errors = loader.problems(f"{HEADER}etcdSnapshots: {written}", "cluster.yaml", cluster).errors
    assert ["etcdSnapshots.recipients" in error for error in errors] == ([] if is_valid else [True])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_keys_are_read_as_people_save_them(encoding: str, newline: str) -> None:
    text = f"# backups\n{KEYS}aws_session_token=a/b==\n[other]\naws_access_key_id = other"
    content = text.replace("\n", newline).encode(encoding)
    assert s3.parse_keys(content, "keys") == s3.S3Keys("access", "very%secret#1", "a/b==")


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"very%secret",
        KEYS.encode("utf-16"),
        KEYS.replace("default", "prod").encode(),
        KEYS.replace("= access", "=").encode(),
        f"{KEYS}  aws_session_token = indented".encode(),
        f"{KEYS}aws_secret_access_key = again".encode(),
    ],
)
def test_a_file_without_usable_keys_is_refused_before_it_is_stored(tmp_path: Path, content: bytes) -> None:
    cluster = Cluster("v1.36.2", etcd_snapshots=EtcdSnapshots(s3=S3("backups", credentials_file="keys")))
    (tmp_path / "keys").write_text(KEYS)
    assert host_files.read(cluster, tmp_path) == {"keys": KEYS.encode()}
    (tmp_path / "keys").write_bytes(content)
    with pytest.raises(InvalidInput) as refusal:
        host_files.read(cluster, tmp_path)
    assert "very%secret" not in str(refusal.value)
