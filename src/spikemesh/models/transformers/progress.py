"""Keep the progress bars of transformers and the Hub out of a command's output."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module


@contextmanager
def hide_progress_bars() -> Iterator[None]:
    library = import_module("transformers.utils.logging")
    was_enabled = library.is_progress_bar_enabled()
    library.disable_progress_bar()
    try:
        yield
    finally:
        if was_enabled:
            library.enable_progress_bar()
