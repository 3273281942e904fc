"""Create or join the task group of `gather(name=)`. For the private loop only."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any

from runstate._core.session.session import Space
from runstate._core.work.job_context import job_in
from runstate.errors import ConflictError

_DIFFERENCES = {
    "mailboxId": "another queue",
    "fingerprint": "different inputs",
    "expectedMembers": "different inputs",
    "condition": "a different need=",
    "threshold": "a different need=",
}


def fingerprint(keys: Iterable[str]) -> str:
    """Return the digest of a set of task keys, as the TypeScript SDK computes it."""
    return hashlib.sha256(b"\n".join(sorted({key.encode(errors="replace") for key in keys}))).hexdigest()


async def create_or_join(space: Space, name: str, body: Mapping[str, Any], keys: Iterable[str]) -> Mapping[str, Any]:
    """Return the group. An abandoned request is not undone, because another call may have joined."""
    fields = {**body, "name": name, "fingerprint": fingerprint(keys)}
    caller = job_in(space)
    if caller is not None and "originId" in caller.delivery.message:  # what `consume` receives has none
        job = caller.delivery.message
        fields |= {"ownerKey": job["taskKey"], "ownerId": job["originId"]}
        fields["ownerOnly"] = not caller.origin.shares_named_gathers
    try:
        return (await space.request("POST", "/task-groups", fields)).body
    except ConflictError as error:
        if "differs" not in error.details:
            raise
        differences = dict.fromkeys(_DIFFERENCES.get(field, field) for field in error.details["differs"])
        raise ConflictError(
            f"gather {name!r} already exists in this run with {' and '.join(differences)}. Repeat the first call to "
            "continue it, or use another name.",
            status=error.status,
            request_id=error.request_id,
            details=error.details,
        ) from error
