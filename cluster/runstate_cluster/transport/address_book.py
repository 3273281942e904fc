"""The members that the transport connects to, and the addresses at which it tries them."""

import logging
from collections import Counter
from collections.abc import Collection, Mapping

from runstate_cluster.transport.address_policy import TransportError, peer_address

log = logging.getLogger("cluster.transport")


class AddressBook:
    """Combines the `peers` option with the addresses that were given to `runstate member add`.

    Either can be outdated: `peers` if an ID was removed and added at another address, and the replicated address if the
    node has moved since. Failed attempts therefore alternate between them. The handshake checks which node responds.
    """

    def __init__(self, node_id: str, configured: Mapping[str, str], *, encrypted: bool, allow_plaintext: bool) -> None:
        self._node_id = node_id
        self._encrypted = encrypted
        self._allow_plaintext = allow_plaintext
        self._configured = dict(configured)
        self._added = dict.fromkeys(configured, "")
        self._failures: Counter[str] = Counter()
        self._reached: dict[str, str] = {}  # the address at which each member last responded

    @property
    def members(self) -> Collection[str]:
        """The IDs of all members, usually including this node."""
        return self._added.keys()

    def check(self, node_id: str, address: str) -> None:
        """Raise TransportError if this node may not connect to a member at this address."""
        what = f"the address of {node_id}"
        peer_address(address, what, encrypted=self._encrypted, allow_plaintext=self._allow_plaintext)

    def configure(self, addresses: Mapping[str, str] | None = None) -> None:
        """Replace the `peers` option, or only check it. Raises TransportError, and then changes nothing."""
        configured = self._configured if addresses is None else dict(addresses)
        for node_id, address in configured.items():
            if node_id != self._node_id:
                self.check(node_id, address)
        self._configured = configured

    def set_members(self, addresses: Mapping[str, str]) -> None:
        """Replace the members and their replicated addresses, which are empty for the initial members."""
        self._added = dict(addresses)
        self._reached = {node_id: at for node_id, at in self._reached.items() if node_id in addresses}
        for node_id, address in addresses.items():
            if address and node_id != self._node_id:
                try:
                    self.check(node_id, address)
                except TransportError as error:
                    log.error("failed to use a replicated address: %s", error)
                    self._added[node_id] = ""

    def addresses(self, node_id: str) -> list[str]:
        """Return every known "host:port" of a member."""
        known = (self._added.get(node_id), self._configured.get(node_id))
        return list(dict.fromkeys(address for address in known if address))

    def address(self, node_id: str) -> str | None:
        """Return the "host:port" at which to dial a member next, or None if it has no known address."""
        known = self.addresses(node_id)
        return known[self._failures[node_id] % len(known)] if known else None

    def is_verified(self, node_id: str) -> bool:
        """Return False for an added member that has not yet responded at any of its addresses."""
        return not self._added.get(node_id) or self._reached.get(node_id) in self.addresses(node_id)

    def on_reached(self, node_id: str, address: str) -> None:
        """Note that a member responded at this address, and prefer it."""
        if address in (known := self.addresses(node_id)):
            self._reached[node_id], self._failures[node_id] = address, known.index(address)

    def on_failed(self, node_id: str) -> None:
        """Note that a member was not reached at its `address`."""
        self._failures[node_id] += 1
