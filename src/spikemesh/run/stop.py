"""Ask a node in any process to stop, for `spikemesh stop`.

The request is a lock in the subfolder `.stop` of the node's folder. The sender holds it for as long as it waits, so no
request outlives its sender and stops the node's next start.
"""

from __future__ import annotations

import contextlib
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from spikemesh.errors import StoreBusy, StoreError
from spikemesh.utils.files.lock import folder_lock, is_locked
from spikemesh.utils.files.os_errors import os_errors

FOLDER_NAME = ".stop"
POLL_S = 0.2


def stop_node(folder: Path) -> None:
    """Ask the node in `folder` to stop, and wait until it has."""
    request = folder / FOLDER_NAME
    while is_locked(folder):
        try:
            with os_errors("creating", request):
                request.mkdir(exist_ok=True)
            with folder_lock(request):
                while is_locked(folder):
                    time.sleep(POLL_S / 4)
        except StoreBusy:  # Another command has asked first. Take over if that one is interrupted.
            time.sleep(POLL_S)
        except StoreError:
            if is_locked(folder):  # Otherwise the node has just ended, and has deleted a folder that it had not filled.
                raise
    shutil.rmtree(request, ignore_errors=True)


@contextlib.contextmanager
def watch_for_stop(folder: Path, on_request: Callable[[], None]) -> Iterator[None]:
    """During the block, call `on_request` once, in another thread, if the node in `folder` is asked to stop."""
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(POLL_S):
            if is_locked(folder / FOLDER_NAME):
                on_request()
                return

    thread = threading.Thread(target=watch, name="stop request", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
