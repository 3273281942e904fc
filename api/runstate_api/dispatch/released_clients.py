"""Give runstate-sdk 0.3 the declarations that newer SDKs request with `acceptEarlier`.

A declaration is strict by default, because the first runstate-cluster-sdk sends the same request for `ensure` as for a
decorator. runstate-sdk 0.3 has only decorators, so its programs can keep running after a limit is updated.
"""

import msgspec

from runstate_api.http.request import Call
from runstate_api.validation.decoders import DecodedOperation
from runstate_statemachine.core.declarations import Operation

USER_AGENT = "runstate-sdk-python/0.3."


def accept_earlier(declared: Operation, call: Call, decoded: DecodedOperation) -> DecodedOperation:
    """Return a validated operation, with `acceptEarlier` added if it is a declaration from that SDK."""
    if "accept_earlier" not in declared.request.__struct_fields__ or call.request is None:
        return decoded
    if not call.request.headers.get("User-Agent", "").startswith(USER_AGENT):
        return decoded
    arguments = msgspec.json.encode({**msgspec.json.decode(decoded.arguments), "acceptEarlier": True})
    return msgspec.structs.replace(decoded, arguments=arguments)
