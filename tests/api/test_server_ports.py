"""The ports of the in-memory servers."""

from runstate_api.testing.server import _listen_on_new_port


def test_closed_server_leaves_its_port_to_no_later_one():
    ports = set()
    for _ in range(1000):  # the kernel alone repeats a port after about 150
        with _listen_on_new_port() as listening:
            ports.add(listening.getsockname()[1])
    assert len(ports) == 1000
