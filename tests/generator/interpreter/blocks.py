"""The nodes that are plain code of the handler: errors, `try` and `with` blocks, delays and its own timeouts."""

from pathlib import Path

import runstate
from tests.generator.interpreter.nodes import NodeRun, OutageError
from tests.generator.language.programs import mix

DELAY_SECONDS = 0.3  # less than any `pause_after`
OWN_TIMEOUT_SECONDS = 1
SLOT_TIMEOUT = "10m"  # the default would not outlast both a dead holder's lease and an outage
CAUGHT = (OutageError, runstate.NonRetryableError, runstate.TaskFailedError)


class Block(NodeRun):
    KINDS = frozenset({"raise", "catch", "saga", "clean-up", "own-timeout", "delay", "run", "limited", "draft"})

    async def run(self):
        match self.node["kind"]:
            case "raise":
                self.raise_in_outage(self.node["outage"])
            case "catch":
                return await self.commit(*await self.catch())
            case "saga":
                return await self.saga()
            case "clean-up":
                return await self.clean_up()
            case "own-timeout":
                return await self.commit(*await self.decide(self.time_out))
            case "delay":
                await self.delay()
            case "run":
                key = None if self.node.get("is_keyless") else f"{self.job.request}-{self.tag}"
                with runstate.use(runstate.child("part", key=key)):
                    return await self.run_children()
            case "limited" if self.node["by"] == "queue":
                return await self.mode.through_narrow_queue(self.run_children)
            case "limited" if self.node["by"] == "quota":
                return await self.mode.within(runstate.limit("calls"), self.run_children)
            case "limited":
                lease = self.interpreter.settings["queueOptions"].get("lease")
                slot = runstate.slots("one", max=1, lease=lease, timeout=SLOT_TIMEOUT)
                return await self.mode.within(slot, self.run_children)
            case "draft":
                return await self.step("draft", self.draft)
        return self.value

    async def catch(self):
        try:
            return "done", [await self.run_children()]
        except CAUGHT:
            return "failed", []

    async def saga(self):
        """Undo after an error, and raise it. The next pass must get that error again, and then goes on."""
        try:
            result = await self.run_children()
        except CAUGHT:
            value = await self.commit("failed", [])
            if (has_raised := self.marker("raised")).exists():
                return value
            has_raised.touch()
            self.job.note("threw", self.tag)
            raise
        return await self.commit("done", [result])

    async def clean_up(self):
        call = self.job.call("effect", f"{self.tag}.clean")
        try:
            return await self.run_children()
        except CAUGHT:
            if self.node["when"] == "except":
                await self.step("clean-up", self.interpreter.act, call)
            raise
        finally:
            if self.node["when"] == "finally":
                await self.step("clean-up", self.interpreter.act, call)

    async def time_out(self):
        try:
            return "in-time", [await self.mode.wait_for(self.run_children(), OWN_TIMEOUT_SECONDS)]
        except TimeoutError:
            return "late", []

    async def delay(self):
        is_warm = self.marker("warm")
        if not (self.node["is_first_only"] and is_warm.exists()):
            is_warm.touch()
            thirds = int(mix(self.tag, str(self.job.start)), 16) % 4 if self.node["varies"] else 3
            await self.mode.sleep(DELAY_SECONDS * thirds / 3)

    async def draft(self):
        edition = 2 if Path(f"{self.job.request}.edited").exists() else 1
        return await self.interpreter.act(self.job.call("effect", f"{self.tag}.{edition}"))
