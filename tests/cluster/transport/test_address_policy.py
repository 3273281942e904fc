"""Which peer addresses are allowed with and without TLS."""

import pytest

from runstate_cluster.transport.address_policy import TransportError, peer_address


@pytest.mark.parametrize("address", ["127.0.0.1:7080", "127.9.9.9:7080", "[::1]:7080", "localhost:7080"])
def test_loopback_needs_no_tls(address: str) -> None:
    assert peer_address(address, "x", encrypted=False, allow_plaintext=False)[1] == 7080


@pytest.mark.parametrize("address", ["10.0.0.1:7080", "0.0.0.0:7080", "[::]:7080", "n1.example:7080"])
def test_remote_address_needs_tls_or_allow_plaintext(address: str) -> None:
    with pytest.raises(TransportError, match=r"x, .*, is not loopback: set tls_ca, .* or set allow_plaintext_peers"):
        peer_address(address, "x", encrypted=False, allow_plaintext=False)
    assert peer_address(address, "x", encrypted=True, allow_plaintext=False)[1] == 7080
    assert peer_address(address, "x", encrypted=False, allow_plaintext=True)[1] == 7080


@pytest.mark.parametrize("address", ["", "7080", "host:", "host:port", "host:0", "::1:7080"])
def test_rejects_an_invalid_address(address: str) -> None:
    with pytest.raises(TransportError, match="is not host:port"):
        peer_address(address, "x", encrypted=True, allow_plaintext=True)
