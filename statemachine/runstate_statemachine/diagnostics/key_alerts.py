"""The alert rules for the keys of pools, quotas and budgets.

Keys can be very many, so they are found through the oldest waiters and the recent pauses, and never enumerated.
"""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import chain

import msgspec
from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.diagnostics.alert_rules import (
    WAITER_STARVED_MS,
    RecentEvents,
    check_head_waiter,
    cooldown_finding,
)
from runstate_statemachine.diagnostics.alert_types import Finding, Trouble
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import WAITERS
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.schema.plurals import pluralize

WAITERS_MAX = 2_000  # waiters examined per query to find starved keys


class KeyScanner:
    """One scan for keys that are starved or in cooldown. `partial` is set if it was incomplete."""

    def __init__(self, view: View, recent: RecentEvents) -> None:
        self._view, self._recent = view, recent
        self.partial = False

    def scan(self) -> Iterator[Finding]:
        """Yield one finding of each kind for all keys of a resource."""
        found: dict[tuple[str, str], list[Finding]] = {}
        for parent_id, finding in chain(self._cooldowns(), self._starved()):
            found.setdefault((parent_id, finding.kind), []).append(finding)
        for same in found.values():
            oldest = min(same, key=lambda one: (one.since_ms, one.id))
            yield replace(oldest, render=partial(_keys_alert, oldest, len(same)))

    def _cooldowns(self) -> Iterator[tuple[str, Finding]]:
        view = self._view
        for quota_id, paused in self._recent.pauses.items():
            quota = view.rows(quotas.QUOTAS).get(quota_id)
            if quota is not None and quota.key is not UNSET and quota.cooldown_until_ms > view.read_now_ms:
                self.partial = self._recent.partial  # more keys may have paused earlier
                yield quota.key.parent_id, cooldown_finding(view, quota, paused)

    def _starved(self) -> Iterator[tuple[str, Finding]]:
        view, queues = self._view, dict[str, tuple[str, str]]()
        for examined, waiter in enumerate(view.rows(WAITERS).ordered(wait_queue.IN_SPACE, view.space)):
            if view.read_now_ms - waiter.since_ms < WAITER_STARVED_MS:
                break
            if examined == WAITERS_MAX:
                self.partial = True
                break
            if waiter.parent_id is not UNSET:
                queues[waiter.line] = waiter.kind, waiter.parent_id
        for queue_id, (kind, parent_id) in queues.items():
            quota = view.rows(quotas.QUOTAS).get(queue_id)
            if quota is None or quota.cooldown_until_ms <= view.read_now_ms:
                for finding in check_head_waiter(view, kind, queue_id):
                    yield parent_id, finding


def _keys_alert(oldest: Finding, count: int) -> Trouble:
    alert = oldest.render()
    others = f" {pluralize(count - 1, 'other key is', 'other keys are')} also affected." if count > 1 else ""
    return msgspec.structs.replace(alert, message=alert.message + others, count=count)
