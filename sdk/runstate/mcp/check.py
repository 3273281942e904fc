"""The check command for pre-commit and editor hooks: find other agents' locks on paths."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from runstate._core.runtime.loop import run_async
from runstate._core.session.session import Session, Space
from runstate.config import process_holder
from runstate.handles.scopes import ScopesAPI
from runstate.mcp import hooks
from runstate.mcp.locks import list_claims
from runstate.mcp.paths import KeyIndex, Resolver, split_key
from runstate.mcp.settings import Settings


async def find_conflicts(settings: Settings, paths: Sequence[str]) -> list[str]:
    """Describe each lock that another agent holds on these files or in these directories. Raises RunstateError."""
    if not paths:
        return []
    resolver = Resolver(settings.root or Path.cwd())
    keys = {key: path for path in paths for key in resolver.covering_keys(path)}
    session = Session(settings.client_options(process_holder()))
    try:
        run = await ScopesAPI(Space(session)).join(session.config.run)
        claims = await list_claims(Space(session), run.id)
    finally:
        await run_async(session.close())
    server = None if settings.agent else hooks.own_server()
    conflicts = []
    index = KeyIndex(keys)
    for claim in claims:
        if not index.overlapping(claim["key"]):
            continue
        session_id = claim["holderSession"]
        if claim["holder"] == settings.agent or (server and session_id.startswith(hooks.session_prefix(server))):
            hooks.note_activity(session_id)
        else:
            path = keys.get(claim["key"], split_key(claim["key"])[1])
            conflicts.append(f"{path!r} is locked by {claim['holder']!r} since {claim['acquiredAt']}")
    return conflicts
