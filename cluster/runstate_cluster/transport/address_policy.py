"""Validate peer addresses. Without TLS, only loopback addresses are allowed unless `allow_plaintext_peers` is set."""

from runstate_cluster.config.addresses import is_loopback, parse_address


class TransportError(Exception):
    """The peer transport cannot run with this configuration. The message says what to change."""


def peer_address(address: str, what: str, *, encrypted: bool, allow_plaintext: bool) -> tuple[str, int]:
    """Parse a "host:port" peer address. `what` describes it in error messages.

    Raises TransportError if it is invalid, or if it would expose plaintext traffic without `allow_plaintext`.
    """
    parsed = parse_address(address)
    if parsed is None:
        raise TransportError(f"{what}, {address!r}, is not host:port")
    if not encrypted and not allow_plaintext and not is_loopback(parsed[0]):
        raise TransportError(
            f"{what}, {address}, is not loopback: set tls_ca, tls_certificate and tls_key, or set "
            "allow_plaintext_peers if the network is trusted"
        )
    return parsed
