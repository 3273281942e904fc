"""Run the generator's programs on virtual time, so that a run repeats exactly. See DESIGN.md."""
