"""What tests and benchmarks share. It imports neither of them."""

from pathlib import Path

MID_PRESET = str(Path(__file__).with_name("mid_preset.toml"))
"""A mid-sized model that a CPU can train."""
