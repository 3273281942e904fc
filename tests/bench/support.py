"""Results with made-up figures."""

from collections.abc import Sequence

from msgspec.structs import replace

from ops.bench.framework.figures import Figure, Result
from ops.bench.framework.machine import About

ABOUT = About("2026-12-01T10:00:00Z", "EPYC", 2, 8.0, "Linux", "3.11.2 (main)", "ext4", 0.15, 0.1, "abc1234")


def result(part: str, figures: Sequence[Figure], **about: str) -> Result:
    return Result(part, replace(ABOUT, **about), False, {"etcd": "3.4.23"}, [1.0, 1.1], figures)
