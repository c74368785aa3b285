"""The size of a round, for tests that state a run's budget as a number of updates."""

TINY_STEP = 4 * 32
"""The tokens of one step of the preset `tiny`."""

TINY_ROUND = 4 * TINY_STEP
"""The tokens of one of its rounds."""
