import pytest
from kfctl.bundle import kubeadm_source
from kubefort.errors import InvalidInput
from kubefort.model.versions import parse

SOURCE = """
    // CoreDNSVersion = "v0.1"
    DefaultEtcdVersion = "3.5.16-0"
    CoreDNSVersion = "v1.11.3"
    PauseVersion = "3.10"
    SupportedEtcdVersion = map[uint8]string{
        31: "3.5.21-0",
        32: "3.5.24-0",
        34: "3.6.5-0",
    }
"""


def images(monkeypatch: pytest.MonkeyPatch, source: str, version: str) -> list[str]:
    monkeypatch.setattr(kubeadm_source, "text", lambda _: source)
    return kubeadm_source.images("https://github.com", "registry.k8s.io", parse(version))


@pytest.mark.parametrize(
    ("version", "etcd"), [("v1.31.2", "3.5.21-0"), ("v1.32.9", "3.5.24-0"), ("v1.35.0", "3.6.5-0")]
)
def test_etcd_comes_from_the_table(monkeypatch: pytest.MonkeyPatch, version: str, etcd: str) -> None:
    names = [f"kube-{name}:{version}" for name in ("apiserver", "controller-manager", "scheduler", "proxy")]
    names += ["coredns/coredns:v1.11.3", "pause:3.10", f"etcd:{etcd}"]
    assert images(monkeypatch, SOURCE, version) == [f"registry.k8s.io/{name}" for name in names]


@pytest.mark.parametrize("name", ["CoreDNSVersion", "PauseVersion", "SupportedEtcdVersion"])
def test_nothing_is_guessed_if_the_source_has_changed(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    with pytest.raises(InvalidInput):
        images(monkeypatch, SOURCE.replace(name, "Renamed"), "v1.32.9")
