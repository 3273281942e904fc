"""The `parallel` node: its ways to join branches, and its limiter."""

from functools import partial

from tests.generator.interpreter.nodes import NodeRun
from tests.generator.language.programs import mix


class Branches(NodeRun):
    async def run(self):
        """If it `is_unordered`, later passes admit its branches in reverse.

        That begins only once a step has followed it, because new calls could otherwise take all permits.
        """
        is_unordered = self.node.get("is_unordered")
        order = -1 if is_unordered and self.marker("joined").exists() else 1
        results = await self.join(
            [partial(self.interpreter.run, child, self.value) for child in self.children[::order]]
        )
        if is_unordered:
            await self.step("joined", self.note_joined)
        return mix(*results[::order])

    async def join(self, works):
        mode = self.mode
        join = mode.settle if self.node.get("settles") else mode.group if self.node.get("is_group") else mode.parallel
        if permits := self.node.get("permits"):
            return await mode.limited(join, works, permits)
        return await join([work() for work in works])

    async def note_joined(self):
        self.marker("joined").touch()
