"""A fork server that starts volunteers with all modules already imported, fast enough for hundreds per minute.

Each volunteer is a separate process that runs `spikemesh join` with a real store, real sockets and real signals, but a
fake trainer. `faults.c` is preloaded. It can inject a fault at the n-th system call that modifies the disk, and it
makes the wall clock jump back and forth.

The server reads one `Launch` or `Signal` per line of standard input, as JSON. It writes `[name, status]` when a process
exits. It sends the signals itself, because only the parent knows that a process id has not been reused.
"""

from __future__ import annotations

import ctypes
import os
import random
import selectors
import signal
import sys
import threading
import time
import traceback
from pathlib import Path

import msgspec

import spikemesh.run.startup  # noqa: F401  Imported once, before forking.
from spikemesh.ui.cli import main
from testbed.volunteers.join import FakeTrainer, instrument, seal_often

STEP_S = 0.01
CLOCK_GAP_S = 0.1
MAX_KILL_DELAY_S = 0.05
MOMENT = -2
MAX_JUMP_S = 10 * 365 * 86_400


class Signal(msgspec.Struct, frozen=True, tag=True):
    name: str
    number: int


class Launch(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A request to start the volunteer in `folder`.

    Attributes:
        at: The index of the disk call at which the fault occurs. Counting calls instead of seconds makes the test
            independent of the machine's speed.
        fault: An errno to return, 0 to kill the process, -1 to kill it in the middle of a write, or `MOMENT` to kill it
            at a random moment after the call.
        keeps_failing: Whether all later calls fail too.
    """

    name: str
    folder: str
    run: str
    seed: int
    at: int = 0
    fault: int = 0
    keeps_failing: bool = False
    clock_jumps: bool = True


def run_volunteer(launch: Launch, parent_pipe: int) -> None:
    """Run the volunteer in the forked child. `parent_pipe` reaches end of file when the server exits."""
    os.setsid()
    log = os.open(f"{launch.folder}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    for target, source in ((0, parent_pipe), (1, log), (2, log)):
        os.dup2(source, target)
    faults = ctypes.CDLL(None)
    if launch.clock_jumps:
        threading.Thread(target=_jump_forever, args=(faults, random.Random(launch.seed)), daemon=True).start()
    FakeTrainer.step_s = STEP_S
    instrument(cheap=True)
    seal_often()
    sys.argv = ["spikemesh", "join", launch.run, "--bind", "127.0.0.1:0", f"--set=seed={launch.seed % 1000}"]
    sys.argv.append("--exit-on-eof")
    if launch.run != launch.folder:
        sys.argv += ["--folder", launch.folder]
    if launch.fault == MOMENT:
        faults.faults_arm(ctypes.c_long(0), 0, False)
        threading.Thread(target=_die_after, args=(faults, launch.at, random.Random(launch.seed)), daemon=True).start()
    else:
        faults.faults_arm(ctypes.c_long(launch.at), launch.fault, launch.keeps_failing)
    main()


def _die_after(faults: ctypes.CDLL, num_calls: int, rng: random.Random) -> None:
    """Kill the process shortly after its `num_calls`-th disk call, regardless of what other threads are doing."""
    faults.faults_calls.restype = ctypes.c_long
    while faults.faults_calls() < num_calls:
        time.sleep(0.001)
    time.sleep(rng.uniform(0.0, MAX_KILL_DELAY_S))
    os.kill(os.getpid(), signal.SIGKILL)


def _jump_forever(faults: ctypes.CDLL, rng: random.Random) -> None:
    """Keep moving the wall clock to a random time up to ten years away."""
    while True:
        faults.faults_jump(ctypes.c_long(rng.randint(-MAX_JUMP_S, MAX_JUMP_S)))
        time.sleep(CLOCK_GAP_S)


def start(launch: Launch, parent_pipe: tuple[int, int]) -> int:
    Path(launch.folder).parent.mkdir(parents=True, exist_ok=True)
    if (pid := os.fork()) != 0:
        return pid
    code = 1
    try:
        signal.set_wakeup_fd(-1)
        os.close(parent_pipe[1])
        run_volunteer(launch, parent_pipe[0])
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 0 if error.code is None else 1
    finally:
        if sys.exc_info()[0] is not None:
            traceback.print_exc()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def serve() -> None:
    parent_pipe = os.pipe()
    wakeup_read, wakeup_write = os.pipe()
    os.set_blocking(wakeup_write, False)
    signal.set_wakeup_fd(wakeup_write)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    pids: dict[str, int] = {}
    selector = selectors.DefaultSelector()
    selector.register(0, selectors.EVENT_READ)
    selector.register(wakeup_read, selectors.EVENT_READ)
    unread = b""
    while True:
        for key, _ in selector.select():
            data = os.read(key.fd, 65_536)
            if key.fd == wakeup_read:
                continue
            if not data:  # The test has exited, so kill all volunteers.
                for pid in pids.values():
                    os.kill(pid, signal.SIGKILL)
                return
            *lines, unread = (unread + data).split(b"\n")
            for line in lines:
                match msgspec.json.decode(line, type=Launch | Signal):
                    case Launch() as launch:
                        pids[launch.name] = start(launch, parent_pipe)
                    case Signal(name=name, number=number) if name in pids:
                        os.kill(pids[name], number)
        for name, pid in [*pids.items()]:
            if (ended := os.waitpid(pid, os.WNOHANG))[0]:
                del pids[name]
                os.write(1, msgspec.json.encode([name, ended[1]]) + b"\n")


if __name__ == "__main__":
    serve()
