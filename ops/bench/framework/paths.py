"""Where the benchmarks publish their figures."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PUBLISHED = ROOT / "ops/docs/figures"
