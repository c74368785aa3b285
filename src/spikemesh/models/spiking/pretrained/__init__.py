"""The trained model that ships with the package. docs/reference/storybook.md is its model card."""

from __future__ import annotations

from pathlib import Path

SHIPPED_NAME = "storybook"
SHIPPED_FILE = Path(__file__).with_name(f"{SHIPPED_NAME}.safetensors")
SHIPPED_PROMPT = "Once upon a time"


def find_model(source: Path) -> Path:
    """Return the shipped file if `source` is its name, and otherwise `source`. A path that exists takes precedence."""
    return SHIPPED_FILE if source == Path(SHIPPED_NAME) and not source.exists() else source
