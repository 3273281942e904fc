"""The providers' API formats. Each module describes requests, and reads usage from responses and streams."""

from runstate.llm.formats import chat, converse, embeddings, gemini, interactions, media, messages, responses
from runstate.llm.formats.base import Format
from runstate.llm.usage import Api

FORMATS: dict[Api, Format] = {
    "chat": chat.FORMAT,
    "responses": responses.FORMAT,
    "embeddings": embeddings.OPENAI,
    "messages": messages.FORMAT,
    "gemini": gemini.FORMAT,
    "gemini_embeddings": embeddings.GEMINI,
    "interactions": interactions.FORMAT,
    "converse": converse.FORMAT,
    "images": media.IMAGES,
    "audio": media.AUDIO,
}
