"""Fill in the request fields that the server generates.

These are the hash of a new API key, a member's disk incarnation, the first occurrence of a cron expression, the feature
levels that the members support, and the members' connections and peer addresses.

A new key's secret is generated here and appears only in the first response. It is in neither the log nor the
idempotency record, so a replay omits it. Cron times are computed here because the state machine has no time zone data.
"""

import asyncio
import json
import secrets
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from hashlib import sha256

import msgspec

from runstate_api.core.replica import TransportError
from runstate_api.dispatch.proposals import WritePath
from runstate_api.http.request import Call
from runstate_api.validation.decoders import DecodedOperation
from runstate_cluster.replica.schedulers import cron
from runstate_statemachine.core.declarations import Operation
from runstate_statemachine.machine import Outcome
from runstate_statemachine.primitives.timers.recurrence import ZONE_DEFAULT
from runstate_statemachine.schema.errors import UNAVAILABLE, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import time_ms

SECRET_BYTES = 32
SECRET_PREFIX = "rsk_"


class _CronFields(msgspec.Struct, rename="camel"):
    """Part of a timer or schedule request. The rest is not decoded, because Python cannot represent every input."""

    cron: str | None = None
    time_zone: str = ZONE_DEFAULT
    at: datetime | None = None


_decode_cron = msgspec.json.Decoder(_CronFields).decode


class ServerFields:
    """Generates the server fields of one declared operation."""

    def __init__(self, declared: Operation, writes: WritePath) -> None:
        self._declared = declared
        self._replica = writes.replica
        self._propose = writes.propose
        self._cron_lock = asyncio.Lock()
        fillers = {
            ("hash",): None,  # `run` generates it, because the response needs its secret
            ("incarnation",): self._with_incarnation,
            ("spoken",): self._with_levels,
            ("connected",): self._with_connected,
            ("peers",): self._with_peers,
            ("first_ms",): self._with_first_time,
            ("first_ms", "offset_ms"): self._with_first_time,
        }
        self._fill = fillers[declared.server_fields]

    async def check(self, arguments: bytes) -> bytes:
        """Return the arguments with their cron expression validated and normalized, which the state machine cannot do.

        Raises VALIDATION_FAILED.
        """
        if "first_ms" not in self._declared.server_fields or (given := _decode_cron(arguments)).cron is None:
            return arguments
        async with self._throttle_cron():
            try:
                expression = cron.normalize(given.cron)
                cron.validate(expression, given.time_zone, self._replica.machine.wall_now_ms)
            except cron.CronError as error:
                raise ApiError(VALIDATION_FAILED, str(error)) from None
        if expression == given.cron:
            return arguments
        return msgspec.json.encode(msgspec.json.decode(arguments, type=dict[str, msgspec.Raw]) | {"cron": expression})

    async def run(self, call: Call, decoded: DecodedOperation) -> Outcome:
        """Add the server fields and propose the operation. For a new API key, add the secret to the first response."""
        if self._fill is not None:
            arguments = await self._fill(call, decoded.arguments)
            return await self._propose(self._declared, call, decoded.idempotency, arguments)
        secret = SECRET_PREFIX + secrets.token_urlsafe(SECRET_BYTES)
        hashed = b64encode(sha256(secret.encode()).digest()).decode()
        arguments = _add_field(decoded.arguments, "hash", hashed)
        outcome = await self._propose(self._declared, call, decoded.idempotency, arguments)
        if outcome.status >= 400 or outcome.replayed:
            return outcome
        return Outcome(outcome.status, "", _add_field(outcome.body, "key", secret), outcome.index, outcome.position)

    async def _with_incarnation(self, call: Call, arguments: bytes) -> bytes:
        (node_id,) = call.values
        if node_id not in self._replica.machine.member_ids():
            return arguments  # the state machine reports the unknown member
        incarnation = self._replica.incarnation_of(node_id)
        if incarnation is None:
            raise ApiError(UNAVAILABLE, f"{node_id} is not connected to this node; start it, or use another node")
        return _add_field(arguments, "incarnation", incarnation)

    async def _with_levels(self, call: Call, arguments: bytes) -> bytes:
        levels = {member.id: member.feature_level for member in self._replica.status().members}
        return _add_field(arguments, "spoken", {name: level for name, level in levels.items() if level is not None})

    async def _with_connected(self, call: Call, arguments: bytes) -> bytes:
        await self._replica.read(call.deadline)  # bring this node's member list up to date
        found = {name: self._replica.incarnation_of(name) for name in self._replica.machine.member_ids()}
        return _add_field(arguments, "connected", {name: disk for name, disk in found.items() if disk is not None})

    async def _with_peers(self, call: Call, arguments: bytes) -> bytes:
        await self._replica.read(call.deadline)  # bring this node's member list up to date
        given = json.loads(arguments)
        try:
            self._replica.check_peer_address(given["nodeId"], given["peerAddress"])
        except TransportError as error:
            raise ApiError(VALIDATION_FAILED, f"peerAddress: {error}") from None
        members = self._replica.status().members
        return _add_field(arguments, "peers", {one.id: one.peer_address for one in members if one.peer_address})

    async def _with_first_time(self, call: Call, arguments: bytes) -> bytes:
        given = _decode_cron(arguments)
        if given.cron is None:
            return arguments
        await self._replica.read(call.deadline)  # bring this node's view of the cluster's time up to date
        async with self._throttle_cron():
            now_ms = self._replica.machine.view(call.space, call.actor).read_now_ms
            first_ms = cron.next_ms(given.cron, given.time_zone, now_ms)
        assert first_ms is not None, given
        offset_ms = cron.offset_ms(given.time_zone, first_ms if given.at is None else time_ms(given.at))
        if offset_ms and "offset_ms" in self._declared.server_fields and self._replica.machine.feature_level >= 9:
            arguments = _add_field(arguments, "offsetMs", offset_ms)
        return _add_field(arguments, "firstMs", first_ms)

    @asynccontextmanager
    async def _throttle_cron(self) -> AsyncIterator[None]:
        """Evaluate one cron expression per loop iteration, even in a batch. One that rarely matches takes 10 ms."""
        async with self._cron_lock:
            await asyncio.sleep(0)
            yield


def _add_field(body: bytes, name: str, value: str | int | Mapping[str, int | str]) -> bytes:
    """Append a field to an encoded JSON object."""
    separator = b"" if body == b"{}" else b","
    return body[:-1] + separator + f'"{name}":{json.dumps(value)}}}'.encode()
