"""Local checks of `spikemesh doctor`: installation, memory, disk and clock. They use no network."""

from __future__ import annotations

import contextlib
import importlib.metadata
import platform
import secrets
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from spikemesh import __version__
from spikemesh.errors import MissingPackage, SpikemeshError, StoreError, StoreFull, missing_packages
from spikemesh.ui.cli.commands.doctor.finding import Finding, note, ok, problem
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.system.cards import format_cards, select_card
from spikemesh.utils.system.install import choose_gpu, find_card, list_cards
from spikemesh.utils.units import format_bytes

BASE_MEMORY_BYTES = 500_000_000
BASE_DISK_BYTES = 64 << 20
"""What a worker needs for the smallest model. `folder.check_capacity` checks the needs of a particular run."""

SLOW_SYNC_S = 0.1
SLOW_DISK_BYTES_PER_S = 5e6
SAMPLE_BYTES = 8 << 20
NUM_SYNCS = 5
CLOCK_SLACK_S = 60.0


def check_version() -> Finding:
    """Check that all packages needed for training are installed."""
    if packages := missing_packages("node", "train"):
        hint = "" if missing_packages("node") else "Or use `join --no-train`, which only stores and forwards updates."
        return problem("version", MissingPackage(packages, f"joining a run with spikemesh {__version__}"), hint)
    torch = importlib.metadata.version("torch")
    return ok("version", f"spikemesh {__version__}, Python {platform.python_version()}, torch {torch}")


def check_gpu() -> Iterator[Finding]:
    """Check that a discrete card can train at full speed. Without a card, this neither imports torch nor reports."""
    card = find_card()
    gpu = choose_gpu(card)
    if gpu is None or gpu.is_integrated or missing_packages("train"):
        return
    select_card("auto")
    from spikemesh.lm.presets import load_preset
    from spikemesh.lm.train.device import find_gpu_problem

    try:
        notice = find_gpu_problem(load_preset("dense-85m").family)
    except (SpikemeshError, RuntimeError) as error:  # A kernel has crashed, or the card has no free memory.
        yield note("gpu", str(error))
        return
    if notice is None:
        yield ok("gpu", f"{card.name}, driver {card.driver}" if card and gpu.vendor == "NVIDIA" else gpu.name)
    else:
        yield note("gpu", notice.text, notice.hint)


def check_several_cards() -> Iterator[Finding]:
    cards = list_cards()
    if len(cards) > 1:
        hint = "Choose one with `join --device cuda:1`. To use several, join once for each, with another --folder."
        yield note("cards", f"a node uses one of {format_cards(cards)}", hint)


def check_memory(available_bytes: int) -> Finding:
    message = f"{format_bytes(available_bytes)} available; training needs at least {format_bytes(BASE_MEMORY_BYTES)}"
    if available_bytes < BASE_MEMORY_BYTES:
        return problem("memory", SpikemeshError(message), "Close other programs, or use `join --no-train`.")
    return ok("memory", message)


def check_disk(folder: Path) -> Iterator[Finding]:
    """Check the free space and write speed of the disk that holds, or will hold, `folder`."""
    existing_folder = next(path for path in (folder.absolute(), *folder.absolute().parents) if path.is_dir())
    free = shutil.disk_usage(existing_folder).free
    space = f"{format_bytes(free)} free at {existing_folder}; a node needs at least {format_bytes(BASE_DISK_BYTES)}"
    if free < BASE_DISK_BYTES:
        yield problem("disk space", StoreFull(space), "Free some space, or choose another --folder.")
    else:
        yield ok("disk space", space)
    try:
        sync_s, bytes_per_s = _measure_disk(existing_folder, min(SAMPLE_BYTES, free // 4))
    except StoreError as error:
        yield problem("disk", error)
        return
    speed = f"{sync_s * 1000:.1f} ms for a durable write, {format_bytes(bytes_per_s)}/s"
    if sync_s > SLOW_SYNC_S or bytes_per_s < SLOW_DISK_BYTES_PER_S:
        yield note("disk", f"slow: {speed}", "Each round waits for several durable writes. Prefer a local disk.")
    else:
        yield ok("disk", f"writable, {speed}")


def _measure_disk(folder: Path, sample_bytes: int) -> tuple[float, float]:
    """Return the seconds that a small durable write takes, and the speed of a large write in bytes per second."""
    path = folder / f".spikemesh-doctor-{secrets.token_hex(4)}"
    try:
        start_s = time.perf_counter()
        for number in range(NUM_SYNCS):
            write_file_atomic(path, bytes([number]) * 4096)
        sync_s = (time.perf_counter() - start_s) / NUM_SYNCS
        start_s = time.perf_counter()
        write_file_atomic(path, bytes(sample_bytes))
        return sync_s, sample_bytes / (time.perf_counter() - start_s)
    finally:
        with contextlib.suppress(OSError):  # If the disk is not writable, the writes above have already raised.
            path.unlink(missing_ok=True)


def check_clock(folder: Path, now_s: float, jumped_s: float) -> Finding:
    """Check that the system clock is plausible. A wrong clock is never an error, because the merge does not use it.

    `jumped_s` is how far the system clock moved relative to the monotonic clock while the other checks ran.
    """
    hint = "Correct the clock. It affects logs, pauses and the rotation of restore points, but not the model."
    if abs(jumped_s) > 1.0:
        return note("clock", f"the clock jumped by {jumped_s:+.0f} s during the checks", hint)
    # Without a time server, the only evidence of a slow clock is a file that is dated in the future.
    newest_s = 0.0
    for path in (Path(__file__), *folder.glob("*")):
        with contextlib.suppress(OSError):  # A running node keeps renaming its temporary files.
            newest_s = max(newest_s, path.stat().st_mtime)
    ahead_s = newest_s - now_s
    if ahead_s > CLOCK_SLACK_S:
        return note("clock", f"the clock is {ahead_s:.0f} s behind the dates of existing files", hint)
    return ok("clock", time.strftime("%Y-%m-%d %H:%M UTC, consistent with file dates", time.gmtime(now_s)))
