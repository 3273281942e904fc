"""Read deliveries from the committed log: which token completed each task, and which late completions were rejected."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from chaos.harness.committed_log import AppliedOperation, Replay

HAND_OUTS = ("tasks.admit", "messages.receive")
HAND_BACKS = ("messages.complete", "messages.nack")


@dataclass
class Deliveries:
    """The deliveries of one message or task.

    Attributes:
        tokens: The delivery tokens, oldest first.
        accepted: The accepted acks and nacks, each with its token.
    """

    tokens: list[str] = field(default_factory=list)
    accepted: list[tuple[str, AppliedOperation]] = field(default_factory=list)


def _single_operations(replay: Replay) -> Iterator[AppliedOperation]:
    """Iterate over a log's operations, with each item of a bulk admission or completion as an operation of its own."""
    for decided in replay.operations.values():
        if decided.name == "tasks.admit-many" and decided.status == 200:
            for task in decided.body["tasks"]:
                yield decided._replace(name="tasks.admit", body=task)
        elif decided.name == "messages.complete-many" and decided.status == 200:
            for sent, result in zip(decided.arguments["messages"], decided.body["messages"], strict=False):
                status, body = (
                    (409, {"error": {"code": result["errorCode"]}}) if "errorCode" in result else (200, result)
                )
                yield decided._replace(name="messages.complete", arguments=sent, status=status, body=body)
        else:
            yield decided


def deliveries(replay: Replay) -> dict[str, Deliveries]:
    """Return all deliveries in a log, by message.

    Raises AssertionError if a stale token was accepted, or if anything was accepted after a completion.
    """
    found: defaultdict[str, Deliveries] = defaultdict(Deliveries)
    given: set[str] = set()
    for decided in _single_operations(replay):
        if decided.status >= 300 or decided.replayed:
            continue
        if decided.name in HAND_OUTS and decided.body:
            message_id = decided.body.get("messageId") or decided.body["message"]["id"]
            token = decided.body["token"]
            assert token not in given, "a token was issued twice"
            given.add(token)
            assert not _completed(found[message_id]), decided
            found[message_id].tokens.append(token)
        elif decided.name in HAND_BACKS:
            one, token = found[decided.arguments["messageId"]], decided.arguments["token"]
            if one.accepted and one.accepted[-1][0] == token:
                assert one.accepted[-1][1].name == decided.name, (one, decided)  # a retry of the accepted call
                continue
            assert token == one.tokens[-1], ("an old token counted", one, decided)
            assert not _completed(one), decided
            one.accepted.append((token, decided))
    return found


def _completed(one: Deliveries) -> bool:
    return bool(one.accepted) and one.accepted[-1][1].name == "messages.complete"


def refused_late(replay: Replay) -> Counter[str]:
    """Count the calls that were rejected for a stale token, by operation."""
    return Counter(
        decided.name
        for decided in _single_operations(replay)
        if decided.name in (*HAND_BACKS, "messages.renew")
        and decided.status == 409
        and decided.body["error"]["code"] == "STALE_CLAIM"
    )
