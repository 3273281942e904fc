"""Where members may talk with each other: over TLS anywhere, without it on this machine only, unless told otherwise."""

from collections.abc import Mapping

from runstate_cluster.config.addresses import is_loopback, parse_address


class TransportError(Exception):
    """The node cannot talk with its peers as it was told to. The message says what to change."""


def peer_address(address: str, what: str, *, encrypted: bool, allow_plaintext: bool) -> tuple[str, int]:
    """Host and port of "host:port". what: names it in a message.

    allow_plaintext: the operator said in so many words that nobody else can reach that network.
    Raises TransportError when it is none, or when anyone on the network could read and forge what goes there.
    """
    parsed = parse_address(address)
    if parsed is None:
        raise TransportError(f"{what}, {address!r}, is not host:port")
    if not encrypted and not allow_plaintext and not is_loopback(parsed[0]):
        raise TransportError(
            f"{what}, {address}, is not loopback: give tls_ca, tls_certificate and tls_key, "
            "or set allow_plaintext_peers when nobody else can reach that network"
        )
    return parsed


def parse_peer_addresses(
    addresses: Mapping[str, str], encrypted: bool, allow_plaintext: bool
) -> dict[str, tuple[str, int]]:
    """Host and port of each node, by its id. As `peer_address`."""
    return {
        name: peer_address(address, f"the address of {name}", encrypted=encrypted, allow_plaintext=allow_plaintext)
        for name, address in addresses.items()
    }
