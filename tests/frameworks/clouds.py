"""A loopback server that answers as Gemini, Vertex, Bedrock, Anthropic and OpenAI do, always with the same usage."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.sdk.llm import frames

TEXT, INPUT_TOKENS, OUTPUT_TOKENS = "the Nile", 1000, 100


def gemini(path, _):
    usage = {"promptTokenCount": INPUT_TOKENS, "candidatesTokenCount": 40, "thoughtsTokenCount": OUTPUT_TOKENS - 40}
    usage["totalTokenCount"] = INPUT_TOKENS + OUTPUT_TOKENS

    def chunk(text, **fields):
        return {"candidates": [{"content": {"role": "model", "parts": [{"text": text}]}, **fields}]}

    if ":stream" in path:
        return sse([chunk(TEXT[:4]), {**chunk(TEXT[4:], finishReason="STOP"), "usageMetadata": usage}])
    return plain({**chunk(TEXT, finishReason="STOP"), "usageMetadata": usage})


def interactions(_, body):
    usage = {"total_input_tokens": INPUT_TOKENS, "total_output_tokens": 40, "total_thought_tokens": OUTPUT_TOKENS - 40}
    started, text = {"id": "i", "status": "in_progress", "model": body["model"]}, {"type": "text", "text": TEXT}
    ended = {**started, "status": "completed", "usage": usage}
    if not body.get("stream"):
        return plain({**ended, "steps": [{"type": "model_output", "content": [text]}]})
    events = [
        {"event_type": "interaction.created", "interaction": started},
        {"event_type": "step.start", "index": 0, "step": {"type": "model_output"}},
        {"event_type": "step.delta", "index": 0, "delta": text},
        {"event_type": "interaction.completed", "interaction": ended},
    ]
    return sse(events)


def embeddings(path, _):
    if ":predict" in path:
        return plain({"predictions": [{"embeddings": {"values": [1], "statistics": {"token_count": INPUT_TOKENS}}}]})
    return plain({"embeddings": [{"values": [1]}], "usageMetadata": {"promptTokenCount": INPUT_TOKENS}})


def messages(path, body):
    usage = {"input_tokens": INPUT_TOKENS, "output_tokens": OUTPUT_TOKENS}
    message = {"id": "m", "type": "message", "role": "assistant", "model": "claude-haiku-4-5", "usage": usage}
    events = [
        {"type": "message_start", "message": {**message, "content": [], "usage": {**usage, "output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": TEXT}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": OUTPUT_TOKENS}},
        {"type": "message_stop"},
    ]
    if path.endswith("-stream"):
        return binary(("chunk", event) for event in events)
    if body.get("stream"):
        return sse(events)
    return plain({**message, "content": [{"type": "text", "text": TEXT}], "stop_reason": "end_turn"})


def converse(path, _):
    usage = {"inputTokens": INPUT_TOKENS, "outputTokens": OUTPUT_TOKENS, "totalTokens": INPUT_TOKENS + OUTPUT_TOKENS}
    stop, metadata = {"stopReason": "end_turn"}, {"usage": usage, "metrics": {"latencyMs": 5}}
    if path.endswith("-stream"):
        delta = {"contentBlockIndex": 0, "delta": {"text": TEXT}}
        start = {"role": "assistant"}
        events = {"messageStart": start, "contentBlockDelta": delta, "messageStop": stop, "metadata": metadata}
        return binary(events.items())
    return plain({"output": {"message": {"role": "assistant", "content": [{"text": TEXT}]}}, **stop, **metadata})


def chat(_, body):
    usage = {"prompt_tokens": INPUT_TOKENS, "completion_tokens": OUTPUT_TOKENS}
    usage["total_tokens"] = INPUT_TOKENS + OUTPUT_TOKENS
    common, said = {"id": "c", "created": 1, "model": body["model"]}, {"role": "assistant", "content": TEXT}
    if not body.get("stream"):
        return plain({**common, "choices": [{"index": 0, "message": said, "finish_reason": "stop"}], "usage": usage})
    choices = [{"index": 0, "delta": said}, {"index": 0, "delta": {}, "finish_reason": "stop"}]
    chunks = [{**common, "choices": [choice]} for choice in choices]
    if body.get("stream_options", {}).get("include_usage"):
        chunks.append({**common, "choices": [], "usage": usage})
    content_type, content = sse(chunks)
    return content_type, content + b"data: [DONE]\n\n"


def responses(_, body):
    usage = {"input_tokens": INPUT_TOKENS, "output_tokens": OUTPUT_TOKENS, "total_tokens": INPUT_TOKENS + OUTPUT_TOKENS}
    content = [{"type": "output_text", "text": TEXT, "annotations": []}]
    output = [{"id": "m", "type": "message", "role": "assistant", "status": "completed", "content": content}]
    response = {"id": "r", "created_at": 1, "model": body["model"], "status": "completed", "output": output}
    if not body.get("stream"):
        return plain({**response, "usage": usage})
    delta = {"type": "response.output_text.delta", "item_id": "m", "output_index": 0, "content_index": 0, "delta": TEXT}
    return sse([delta, {"type": "response.completed", "response": {**response, "usage": usage}}])


def plain(value):
    return "application/json", json.dumps(value).encode()


def sse(events):
    lines = [
        (f"event: {each['type']}\n" if "type" in each else "") + f"data: {json.dumps(each)}\n\n" for each in events
    ]
    return "text/event-stream", "".join(lines).encode()


def binary(events):
    return frames.CONTENT_TYPE, b"".join(frames.frame(*event) for event in events)


FORMATS = {
    "embed": embeddings,
    "generatecontent": gemini,
    "interactions": interactions,
    "converse": converse,
    "completions": chat,
    "responses": responses,
    "": messages,
}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.paths.append(self.path)
        respond = next(respond for word, respond in FORMATS.items() if word in self.path.lower())
        status, headers, (content_type, content) = (
            self.server.queued.pop(0) if self.server.queued else (200, {}, respond(self.path, body))
        )
        self.send_response(status)
        for name, value in {"content-type": content_type, "content-length": len(content), **headers}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass


@contextmanager
def serve():
    """Yield a server with `url`, the `paths` that it was sent, and `queued` responses that come first."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.paths, server.queued = f"http://127.0.0.1:{server.server_port}", [], []
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
