"""What `runstate inspect` prints of an entry or a record, and what it masks."""

import re
from base64 import b64encode, urlsafe_b64encode

import msgspec
import pytest

from runstate_api.cli.inspect.decoding import HIDDEN, MASKED, UNDECODABLE, describe_entry, describe_record
from runstate_api.cli.inspect.fields import Kind, classify
from runstate_cluster.wal.records import ENTRY_COMMAND
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.schema.log_entry import (
    OPERATOR,
    SYSTEM,
    decode_entry,
    decode_operation,
    encode_entry,
    encode_operation,
)
from runstate_statemachine.store.tables import TABLES, encode_record
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.script import Script
from tests.statemachine.test_scripts import SCRIPTS


def record(table, value, payloads=False):
    return describe_record(table, msgspec.msgpack.encode(value), payloads)


def arguments(name, data, payloads=False):
    entry = encode_entry(0, 0, bytes(16), [encode_operation(name, "", SYSTEM, 0, None, data)], [("n1", 1, 1)])
    return describe_entry(ENTRY_COMMAND + entry, payloads)["operations"][0]["arguments"]


def encodings(secret):
    yield from (secret, secret.hex().encode(), repr(secret)[2:-1].encode(), b"%d" % int.from_bytes(secret))
    for shift in range(3):  # inside a longer value, base64 depends on the alignment
        yield from (encode(secret[shift:])[:-4] for encode in (b64encode, urlsafe_b64encode))


class InspectedDriver(Driver):
    """Describes every entry and every version of every record, and collects the secrets in the log."""

    def __init__(self):
        self.printed, self.secrets, self.tables = [], set(), set()
        super().__init__(checked=False, reload_every=10**9)

    def append(self, data):
        self.first.freeze()
        outcomes = super().append(data)
        entry = decode_entry(data)
        if entry.operations:
            self.printed.append(describe_entry(ENTRY_COMMAND + data, payloads=True))
            self.secrets.add(entry.entropy)
        for operation in map(decode_operation, entry.operations):
            self.secrets |= {operation.actor} - {OPERATOR, SYSTEM}
            if operation.idempotency:
                self.secrets |= {operation.idempotency[0].encode(), operation.idempotency[1]}
        for (table, _), changed in self.first.freeze().dirty.items():
            if changed is not None:
                self.tables.add(table)
                self.printed.append(describe_record(table, encode_record(changed), payloads=True))
                if table == "keys":
                    self.secrets.add(changed.hash)
        return outcomes


@pytest.mark.slow
def test_no_secret_of_any_golden_script_is_printed(monkeypatch):
    tokens, tables, make_token = [], set(), Context.token
    monkeypatch.setattr(Context, "token", lambda *given: tokens.append(make_token(*given)) or tokens[-1])
    for path in SCRIPTS:
        driver, known = InspectedDriver(), len(tokens)
        # The scripts' own idempotency keys are too short to search for.
        Script(driver).run(re.sub(r"(@key=|idempotencyKey=)", r"\1secret-retry-", path.read_text(encoding="utf-8")))
        printed = msgspec.json.encode(driver.printed)
        secrets = driver.secrets | {token.rpartition(".")[2].encode() for token in tokens[known:]}
        assert [form for secret in secrets for form in encodings(secret) if form in printed] == [], path.name
        tables |= driver.tables
    assert tokens
    assert tables >= {"keys", "claims", "grants", "messages", "once", "timer_firings", "waiters", "idempotency"}


def test_only_secret_fields_are_masked():
    """A new field fails this test: add it here if it is a secret, and to `inspect.fields` otherwise."""
    declared = {name: one.record for name, one in TABLES.items()}
    declared |= {name: one.request for name, one in OPERATIONS.items()}
    masked = {
        field if field in ("token", "hash", "fingerprint", "returned") else f"{source}/{field}"
        for source, struct in declared.items()
        if struct.__module__.startswith("runstate_statemachine.")  # other tests declare their own
        for field in re.findall(r"encode_name='(\w+)'", repr(msgspec.inspect.type_info(struct)))
        if classify(source, field) is Kind.SECRET
    }
    assert masked == {
        *("token", "hash", "fingerprint", "returned", "timers/acked_tokens", "waiters/keyed", "idempotency/key"),
        *("idempotency_acknowledged/session", "idempotency.acknowledge/keys", "messages.withdraw/idempotencyKey"),
        *("wait_reports/delivery", "holds/keyed", "holds.withdraw/idempotencyKey", "idempotency_fences/key"),
    }


@pytest.mark.parametrize("value", ["text", b"bytes", 2**63, ["text"], {"id": "text"}])
def test_an_unlisted_field_is_masked_at_any_depth(value):
    printed = record("claims", {"seed": value, "lease": {"seed": value}}, payloads=True)
    assert printed == {"seed": MASKED, "lease": {"seed": MASKED}}


def test_unexpected_shapes_are_not_printed():
    assert record("claims", {"holder": b"packed", "lease": {"clm_1.1.f00d": 1}}) == {"holder": MASKED, "lease": MASKED}
    assert record("claims", ["positional"]) == MASKED
    assert describe_record("claims", b"\xc1", payloads=True) == UNDECODABLE
    assert arguments("claims.renew", b'{"token": "cut off') == UNDECODABLE


def test_unknown_tables_and_operations_show_ids_and_times():
    assert record("vaults", {"id": "v_1", "at_ms": 5, "name": "x"}) == {"id": "v_1", "at_ms": 5, "name": MASKED}
    printed = arguments("claims.seal", b'{"scopeId": "s_1", "key": "x", "secretId": "y"}')
    assert printed == {"scopeId": "s_1", "key": MASKED, "secretId": MASKED}


def test_nested_values_are_decoded_and_masked():
    body = b'{"token": "t", "message": {"id": "m_1", "payload": 1}}'
    printed = record("idempotency", {"body": body})
    assert printed == {"body": {"token": MASKED, "message": {"id": "m_1", "payload": HIDDEN}}}
    events = msgspec.msgpack.encode([(1, "claim.released", "claim", "c_1", None, b'{"key": "k", "observation": 1}')])
    (event,) = record("events", {"others": events})["others"]
    assert (event["type"], event["data"]) == ("claim.released", {"key": "k", "observation": HIDDEN})


def test_data_of_an_application_event_is_a_payload():
    events = msgspec.msgpack.encode([(1, "progress", "scope", "s_1", "s_1", b'{"data": {"name": "Ada"}}')])
    assert record("events", {"others": events})["others"][0]["data"] == {"data": HIDDEN}


def test_bytes_and_numbers_lose_nothing():
    assert record("cluster", {"members": {"node-1": 2**63 - 1}}) == {"members": {"node-1": "9223372036854775807"}}
    assert record("idempotency_acknowledged", {"bits": b"\xff"}) == {"bits": {"base64": "/w=="}}
    printed = record("once", {"result": b"[0.10000000000000000001,1e999,-36893488147419103233]"}, payloads=True)
    assert msgspec.json.encode(printed) == b'{"result":[0.10000000000000000001,1e999,"-36893488147419103233"]}'
