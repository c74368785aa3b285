"""Test tiling, scratch buffers and `parallel_for_each`."""

from __future__ import annotations

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.checkpoint.io.tiles import PAGE_BYTES, Buffers, Tile, iter_tiles, parallel_for_each
from testbed.hang import HANG_S

THREADS = [1, 2, 4, None]


@pytest.mark.parametrize("num_threads", THREADS)
def test_each_item_is_processed_once(num_threads: int | None) -> None:
    done: list[int] = []
    parallel_for_each(range(500), lambda item, _: done.append(item), num_threads=num_threads)
    assert sorted(done) == list(range(500))
    assert num_threads != 1 or done == sorted(done)
    parallel_for_each([], lambda item, _: pytest.fail("there is nothing to do"), num_threads=num_threads)


def test_items_are_consumed_lazily_and_in_order() -> None:
    """There can be millions of items, so they must not be created all at once."""
    taken: list[int] = []
    done: list[int] = []

    def items() -> Iterator[int]:
        for number in range(100):
            taken.append(number)
            assert len(taken) - len(done) <= 3
            yield number

    parallel_for_each(items(), lambda item, _: done.append(item), num_threads=2)
    assert taken == sorted(taken)


def test_several_threads_work_at_once() -> None:
    together = threading.Barrier(3, timeout=HANG_S)
    parallel_for_each(range(3), lambda *_: together.wait() and None, num_threads=3)


class Failure(Exception):
    pass


@pytest.mark.parametrize("num_threads", THREADS)
def test_first_error_stops_all_threads(num_threads: int | None) -> None:
    before = threading.active_count()
    active = [0]
    done: list[int] = []

    def work(item: int, _: Buffers) -> None:
        active[0] += 1
        try:
            if item == 20:
                raise Failure("twenty")
            time.sleep(0.001)
            done.append(item)
        finally:
            active[0] -= 1

    with pytest.raises(Failure, match="twenty"):
        parallel_for_each(range(10_000), work, num_threads=num_threads)
    assert active == [0] and threading.active_count() == before
    assert len(done) < 5_000


def test_error_in_the_iterator_is_raised() -> None:
    def items() -> Iterator[int]:
        yield 1
        raise Failure("no more")

    with pytest.raises(Failure):
        parallel_for_each(items(), lambda *_: None, num_threads=3)


def test_ctrl_c_stops_all_threads() -> None:
    before = threading.active_count()
    done: list[int] = []

    def work(item: int, _: Buffers) -> None:
        if item == 5:
            signal.raise_signal(signal.SIGINT)  # As on Windows, this does not end a wait of the main thread.
        time.sleep(0.005)
        done.append(item)

    with pytest.raises(KeyboardInterrupt):
        parallel_for_each(range(10_000), work, num_threads=2)
    assert threading.active_count() == before
    assert len(done) < 5_000


def test_ctrl_c_during_thread_startup_stops_all_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Here Ctrl-C arrives while the second of three threads is starting."""
    done: list[int] = []
    num_started = 0
    start = threading.Thread.start

    def interrupted(thread: threading.Thread) -> None:
        nonlocal num_started
        num_started += 1
        if num_started == 2:
            raise KeyboardInterrupt
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", interrupted)

    def work(item: int, _: Buffers) -> None:
        time.sleep(0.001)
        done.append(item)

    with pytest.raises(KeyboardInterrupt):
        parallel_for_each(range(10_000), work, num_threads=3)
    assert len(done) < 5_000


def test_tiles_cover_every_element_once() -> None:
    assert list(iter_tiles(10, 4)) == [Tile(0, 4), Tile(4, 4), Tile(8, 2)]
    assert list(iter_tiles(8, 4)) == [Tile(0, 4), Tile(4, 4)]
    assert list(iter_tiles(0, 4)) == []


@pytest.mark.parametrize("page_offset", [0, 1, 8, PAGE_BYTES - 1])
def test_buffers_are_aligned_and_reused(page_offset: int) -> None:
    buffers = Buffers()
    first = buffers(0, 1000, page_offset=page_offset)
    assert len(first) == 1000 and first.ctypes.data % PAGE_BYTES == page_offset
    first[:] = 7
    assert (buffers(0, 500, page_offset=page_offset) == 7).all()
    assert buffers(0, 500, page_offset=page_offset).base is first.base
    other = buffers(1, 1000, page_offset=page_offset)
    other[:] = 8
    assert (first == 7).all()
    assert len(buffers(0, 100_000, page_offset=page_offset)) == 100_000


@pytest.mark.long
def test_ctrl_c_at_any_line_stops_all_threads() -> None:
    """An exception at the wrong line of `threading` leaves a lock held, for which another thread then waits forever."""
    command = [sys.executable, "-m", "tests.checkpoint.io.interrupt_everywhere"]
    subprocess.run(command, cwd=Path(__file__).parents[3], check=True, timeout=HANG_S)
