"""Choose the model calls that a release records, from the fixtures that both SDKs share."""

import json

from tests.sdk.llm.test_formats import response_of
from tests.sdk.support.fixtures import cases

TEXT = "Remboursé 💶"
# By API: the path of a call, and its reply.
APIS = {
    "chat": ("/v1/chat/completions", {"choices": [{"message": {"content": TEXT}, "finish_reason": "stop"}]}),
    "responses": ("/v1/responses", {"status": "completed", "output": [{"content": [{"text": TEXT}]}]}),
    "embeddings": ("/v1/embeddings", {"data": [{"embedding": [0.25, -1e-7]}]}),
    "messages": ("/v1/messages", {"content": [{"type": "text", "text": TEXT}], "stop_reason": "end_turn"}),
    "gemini": ("/v1beta/models/m:generateContent", {"candidates": [{"content": {"parts": [{"text": TEXT}]}}]}),
    "gemini_embeddings": ("/v1beta/models/m:embedContent", {"embedding": {"values": [0.25, -1e-7]}}),
    "interactions": ("/v1beta/interactions", {"status": "completed", "outputs": [{"type": "text", "text": TEXT}]}),
    "converse": ("/model/eu.m-v1%3A0/converse", {"output": {"message": {"content": [{"text": TEXT}]}}}),
}
STREAM_PATHS = {"gemini": "/v1beta/models/m:streamGenerateContent", "converse": "/model/eu.m-v1%3A0/converse-stream"}


def model_calls():
    """Return the calls of two jobs, each of which depends on one of a request's two hashes.

    Either hash is enough for an ordinary call, which would therefore hide a change to the other. In `same`, several
    requests share each conversation, so only their own hashes match. In `edited`, the second worker sends other
    requests, so only the conversations match.
    """
    same, edited, openings = [], [], {}
    for case in cases("llm_conversations", "conversations"):
        (path, reply), name, request = APIS[case["api"]], case["name"], case["request"]
        openings.setdefault(case["api"], request)
        for temperature in (0.7, 1.0):
            label = f"{name}, at {temperature}"
            same.append(_call(label, path, request | {"temperature": temperature}, {"json": reply | {"id": label}}))
        if case["said"] is not None:
            edited.append(_call(f"{name}, edited", path, request, {"json": reply}, edit={"temperature": 0.2}))
    streamed = set()
    for seed, case in enumerate(cases("llm_conversations", "endings")):
        api, name = case["api"], f"stream of {case['name']}"
        path = STREAM_PATHS.get(api, APIS[api][0])
        request = openings[api] | {"seed": seed} | ({} if api in STREAM_PATHS else {"stream": True})
        response = {"json": case["array"]} if "array" in case else case
        same.append(_call(name, path, request, response))
        if api not in streamed:
            streamed.add(api)
            edited.append(_call(f"{name}, edited", path, request, response, edit={"temperature": 0.2}))
    return {"same": same, "edited": edited}


def _call(label, path, request, response, edit=None):
    content_type, content = response_of(response)
    request = request | {"user": "Zoë 😀"}
    return {
        "label": label,
        "path": path,
        "requests": {"park": json.dumps(request), "resume": json.dumps(request | (edit or {}))},
        "type": content_type,
        "content": content.replace(b'"[DONE]"', b"[DONE]").decode("latin-1"),
    }
