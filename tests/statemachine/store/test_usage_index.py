"""A breakdown finds its largest parts without comparing all of them."""

from operator import itemgetter
from random import Random

import pytest

from runstate_statemachine.store.usage_index import Breakdown, BreakdownIndex, Usage


@pytest.mark.slow
def test_no_omitted_part_is_twice_as_large_as_a_listed_one():
    random, index = Random(1), BreakdownIndex(Breakdown(lambda _: "space", itemgetter(0), itemgetter(1)))
    records = [(random.randrange(40), 1 << random.randrange(20)) for _ in range(200)]
    for record in records:
        index.on_insert("", None, record)
    while records:
        assert index.totals["space"] == Usage(len(records), sum(weight for _, weight in records))
        for unit in ("records", "bytes"):
            sizes = {part: getattr(usage, unit) for part, usage in index.groups["space"].items()}
            listed = [sizes.pop(part) for part, _ in index.largest("space", unit, 5)]
            assert not sizes or (len(listed) == 5 and max(sizes.values()) < 2 * min(listed))
        index.on_delete("", records.pop(), None)
    assert index.groups == index.totals == index._by_bits == {}
