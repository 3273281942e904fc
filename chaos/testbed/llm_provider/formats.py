"""The wire formats. Each function returns a reply as one body and as a list of stream events."""

import base64
import json
import struct

from chaos.testbed.llm_provider.replies import Json, Reply

Rendered = tuple[Json, list[Json | str]]

_CREATED = 1_750_000_000
_EMBEDDING = (0.5, -0.5, 0.5, -0.5)


def _usage_field(reply: Reply, usage: Json) -> Json:
    return {"usage": usage} if reply.reports_usage else {}


def chat_completions(request: Json, reply: Reply) -> Rendered:
    usage = {
        "prompt_tokens": reply.usage.input,
        "completion_tokens": reply.usage.output,
        "total_tokens": reply.usage.total,
        "prompt_tokens_details": {"cached_tokens": reply.usage.cached, "audio_tokens": 0},
        "completion_tokens_details": {"reasoning_tokens": 0, "audio_tokens": 0},
    }
    message: Json
    deltas: list[Json]
    if reply.tool:
        call = {"id": f"call_{reply.id}", "type": "function"}
        message = {
            "content": None,
            "tool_calls": [call | {"function": {"name": reply.tool, "arguments": reply.content}}],
        }
        deltas = [{"tool_calls": [call | {"index": 0, "function": {"name": reply.tool, "arguments": ""}}]}]
        deltas += [{"tool_calls": [{"index": 0, "function": {"arguments": chunk}}]} for chunk in reply.chunks]
    else:
        message = {"content": reply.content}
        deltas = [{"content": chunk} for chunk in ("", *reply.chunks)]
    for first in (message, deltas[0]):
        first.update(reply.message_fields, role="assistant")
    finish = {"index": 0, "finish_reason": "tool_calls" if reply.tool else "length" if reply.truncated else "stop"}
    common: Json = {"id": f"chatcmpl-{reply.id}", "created": _CREATED, "model": reply.model}
    body = common | {"object": "chat.completion", "choices": [finish | {"message": message}]}

    include_usage = reply.reports_usage and (request.get("stream_options") or {}).get("include_usage")
    common |= {"object": "chat.completion.chunk"} | ({"usage": None} if include_usage else {})
    events: list[Json | str] = [
        common | {"choices": [{"index": 0, "delta": delta, "finish_reason": None}]} for delta in deltas
    ]
    events.append(common | {"choices": [finish | {"delta": {}}]})
    if include_usage:
        events.append(common | {"choices": [], "usage": usage})
    return body | _usage_field(reply, usage), [*events, "[DONE]"]


def responses(request: Json, reply: Reply) -> Rendered:
    usage = {
        "input_tokens": reply.usage.input,
        "output_tokens": reply.usage.output,
        "total_tokens": reply.usage.total,
        "input_tokens_details": {"cached_tokens": reply.usage.cached, "cache_write_tokens": 0},
        "output_tokens_details": {"reasoning_tokens": 0},
    }
    status = "incomplete" if reply.truncated else "completed"
    item: Json = {"id": f"item_{reply.id}", "status": status}
    position: Json = {"item_id": item["id"], "output_index": 0}
    steps: list[tuple[str, Json]]
    if reply.tool:
        item |= {"type": "function_call", "call_id": f"call_{reply.id}", "name": reply.tool, "arguments": reply.content}
        empty_item = item | {"arguments": ""}
        steps = [("function_call_arguments.delta", position | {"delta": chunk}) for chunk in reply.chunks]
        steps.append(("function_call_arguments.done", position | {"name": reply.tool, "arguments": reply.content}))
    else:
        part = {"type": "output_text", "text": reply.content, "annotations": []}
        item |= {"type": "message", "role": "assistant", "content": [part]}
        empty_item = item | {"content": []}
        position["content_index"] = 0
        steps = [
            ("content_part.added", position | {"part": part | {"text": ""}}),
            *(("output_text.delta", position | {"delta": chunk, "logprobs": []}) for chunk in reply.chunks),
            ("output_text.done", position | {"text": reply.content, "logprobs": []}),
            ("content_part.done", position | {"part": part}),
        ]
    started: Json = {
        "id": f"resp_{reply.id}",
        "object": "response",
        "created_at": _CREATED,
        "model": reply.model,
        "status": "in_progress",
        "output": [],
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": request.get("tools", []),
        "usage": None,
    }
    body = started | {"status": status, "output": [item]} | _usage_field(reply, usage)
    if reply.truncated:
        body["incomplete_details"] = {"reason": "max_output_tokens"}
    steps = [
        ("created", {"response": started}),
        ("output_item.added", {"output_index": 0, "item": empty_item | {"status": "in_progress"}}),
        *steps,
        ("output_item.done", {"output_index": 0, "item": item}),
        (status, {"response": body}),
    ]
    return body, [
        {"type": f"response.{kind}", "sequence_number": number} | fields for number, (kind, fields) in enumerate(steps)
    ]


def embeddings(request: Json, reply: Reply) -> Rendered:
    inputs = request["input"]
    count = 1 if isinstance(inputs, str) or isinstance(inputs[0], int) else len(inputs)
    packed = base64.b64encode(struct.pack(f"<{len(_EMBEDDING)}f", *_EMBEDDING)).decode()
    vector = packed if request.get("encoding_format") == "base64" else _EMBEDDING
    data = [{"object": "embedding", "index": index, "embedding": vector} for index in range(count)]
    usage = {"prompt_tokens": reply.usage.input, "total_tokens": reply.usage.input}
    return {"object": "list", "model": reply.model, "data": data} | _usage_field(reply, usage), []


def messages(_request: Json, reply: Reply) -> Rendered:
    usage = {
        "input_tokens": reply.usage.uncached,
        "cache_read_input_tokens": reply.usage.cached,
        "cache_creation_input_tokens": reply.usage.cache_write,
        "output_tokens": reply.usage.output,
    }
    block: Json
    empty_block: Json
    if reply.tool:
        block = {"type": "tool_use", "id": f"toolu_{reply.id}", "name": reply.tool, "input": json.loads(reply.content)}
        empty_block = block | {"input": {}}
        deltas = [{"type": "input_json_delta", "partial_json": chunk} for chunk in reply.chunks]
    else:
        block = {"type": "text", "text": reply.content}
        empty_block = block | {"text": ""}
        deltas = [{"type": "text_delta", "text": chunk} for chunk in reply.chunks]
    reason = "tool_use" if reply.tool else "max_tokens" if reply.truncated else "end_turn"
    stop: Json = {"stop_reason": reason, "stop_sequence": None}
    common: Json = {"id": f"msg_{reply.id}", "type": "message", "role": "assistant", "model": reply.model}
    started: Json = common | dict.fromkeys(stop) | {"content": []} | _usage_field(reply, usage | {"output_tokens": 1})
    return common | stop | {"content": [block]} | _usage_field(reply, usage), [
        {"type": "message_start", "message": started},
        {"type": "content_block_start", "index": 0, "content_block": empty_block},
        {"type": "ping"},
        *({"type": "content_block_delta", "index": 0, "delta": delta} for delta in deltas),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": stop} | _usage_field(reply, {"output_tokens": reply.usage.output}),
        {"type": "message_stop"},
    ]


def generate_content(_request: Json, reply: Reply) -> Rendered:
    """Gemini's reply. It has no events, because Gemini streams under another path."""
    usage = {
        "promptTokenCount": reply.usage.input,
        "cachedContentTokenCount": reply.usage.cached,
        "candidatesTokenCount": reply.usage.output,
        "totalTokenCount": reply.usage.total,
    }
    part: Json = {"text": reply.content}
    if reply.tool:
        part = {"functionCall": {"name": reply.tool, "args": json.loads(reply.content)}}
    reason = "MAX_TOKENS" if reply.truncated else "STOP"
    candidate = {"content": {"role": "model", "parts": [part]}, "finishReason": reason}
    body: Json = {"responseId": reply.id, "modelVersion": reply.model, "candidates": [candidate]}
    return body | ({"usageMetadata": usage} if reply.reports_usage else {}), []


def translate_gemini_request(model: str, request: Json) -> Json:
    """Return a request to Gemini with the field names that `compose_reply` reads."""
    turns: list[Json] = []
    for content in request["contents"]:
        for part in content["parts"]:
            if result := part.get("functionResponse"):
                turns.append({"role": "tool", "content": " ".join(map(str, result["response"].values()))})
            else:
                turns.append({"role": content.get("role"), "content": [part]})
    return {
        "model": model,
        "system": request.get("systemInstruction"),
        "messages": turns,
        "tools": [function for tool in request.get("tools", []) for function in tool["functionDeclarations"]],
        "max_tokens": request.get("generationConfig", {}).get("maxOutputTokens"),
    }


FORMATS = {
    "/v1/chat/completions": chat_completions,
    "/v1/responses": responses,
    "/v1/embeddings": embeddings,
    "/v1/messages": messages,
    "/v1beta/models/{model}:generateContent": generate_content,
}


def encode_event(event: Json | str) -> bytes:
    """Encode a server-sent event. Events that have a type are named after it."""
    if isinstance(event, str):
        return f"data: {event}\n\n".encode()
    name = f"event: {event['type']}\n" if "type" in event else ""
    return f"{name}data: {json.dumps(event, ensure_ascii=False)}\n\n".encode()
