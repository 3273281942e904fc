"""Name a lease in a report of its waits."""

from __future__ import annotations

from urllib.parse import unquote

from runstate._session.lease import Lease


def proof(lease: Lease) -> dict[str, str]:
    """Return the request fields that name a lease and prove its ownership."""
    _, kind, name = lease.path.split("/")[:3]
    keys = {"once": {"onceKey": lease.body.get("key", "")}, "claims": {"claimKey": unquote(name)}}
    return {"token": lease.body["token"], **keys.get(kind, {})}
