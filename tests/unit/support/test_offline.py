import pytest

from tests.support.offline import _is_made_up, _names_made_up_host


@pytest.mark.parametrize(
    ("host", "port", "is_made_up"),
    [("192.0.2.1", 6443, True), ("10.0.0.1", 2379, True), ("127.0.0.2", 6443, False), ("10.0.0.1", 443, False)],
)
def test_only_a_made_up_host_is_refused(host, port, is_made_up):
    assert _is_made_up(host, port) == is_made_up


def test_one_made_up_server_in_a_grpc_target_is_enough():
    assert _names_made_up_host("ipv4:127.0.0.1:7444,192.0.2.1:7444")
    assert _names_made_up_host("[2001:db8::1]:2379")
    assert not _names_made_up_host("ipv4:127.0.0.1:7444,127.0.0.2:7444")
