"""Run an unchanged training script as several workers of one run, on loopback, and kill one of them.

As a program, this module is one worker: `python -m testbed.volunteers.attached_scripts PLAN SCRIPT ARGS...`.
"""

from __future__ import annotations

import contextlib
import os
import runpy
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

import spikemesh

ROOT = Path(__file__).parents[2]
EXAMPLES = {path.stem: path for path in sorted((ROOT / "examples").glob("*.py")) if "# added" in path.read_text()}
"""The training scripts among the examples."""
POLL_S = 0.1


class WorkerPlan(msgspec.Struct, frozen=True, kw_only=True):
    """How one worker deviates from the script.

    Attributes:
        folder: The node's folder. The worker writes its results to files next to it.
        options: Overrides the script's arguments of `attach`.
        kill_after_updates: The worker sends itself SIGKILL once it has published this many updates.
    """

    folder: str
    options: dict[str, Any]
    kill_after_updates: int | None = None


class Outcome(msgspec.Struct, frozen=True):
    """A worker's final digest and standard output."""

    digest: str
    output: str

    @property
    def loss(self) -> float:
        return float(self.output.rpartition("held-out loss ")[2].split()[0].rstrip(","))


def count_added_lines(script: Path) -> int:
    """Count the lines of code that use spikemesh."""
    code = script.read_text().split('"""', 2)[2]
    return sum("spikemesh" in line or "swarm" in line for line in code.splitlines())


def run_workers(
    script: Path,
    root: Path,
    *,
    num_workers: int,
    num_steps: int,
    kill_after_updates: int | None = None,
    options: dict[str, Any] = {},  # noqa: B006 - not modified
) -> list[Outcome]:
    """Run `script RUN --steps S --shard I N` once for each of two or more workers, with folders in `root`.

    With `kill_after_updates`, the last worker is killed, and is then restarted for its remaining steps.
    """
    root.mkdir(parents=True, exist_ok=True)
    folders = [root / f"worker-{index}" for index in range(num_workers)]
    options = {"workers": num_workers, "exit_timeout_s": 3600.0, "options": {"bind": "127.0.0.1:0"}, **options}
    with contextlib.ExitStack() as stack:

        def start(index: int, run: str, steps: int, **plan: Any) -> subprocess.Popen[bytes]:
            plan_json = msgspec.json.encode(WorkerPlan(folder=str(folders[index]), options=options, **plan)).decode()
            shard = ["--shard", str(index), str(num_workers)]
            command = [sys.executable, "-m", __name__, plan_json, str(script), run, "--steps", str(steps), *shard]
            return stack.enter_context(_open_process(command, folders[index]))

        processes = [start(0, str(folders[0]), num_steps)]
        _wait_for((folders[0] / "ticket").exists, processes, folders)
        ticket = spikemesh.open(folders[0]).ticket
        processes += [start(index, ticket, num_steps) for index in range(1, num_workers - 1)]
        processes += [start(num_workers - 1, ticket, num_steps, kill_after_updates=kill_after_updates)]
        if kill_after_updates is not None:
            victim = processes.pop()
            marker = folders[-1].with_suffix(".killed")
            _wait_for(lambda: victim.poll() is not None, processes, folders)
            assert victim.returncode == -signal.SIGKILL, folders[-1].with_suffix(".err").read_text()
            steps_left = num_steps - int(marker.read_text())
            processes.append(start(num_workers - 1, str(folders[-1]), steps_left))
        _wait_for(lambda: all(process.poll() == 0 for process in processes), processes, folders)
    return [Outcome(path.with_suffix(".digest").read_text(), path.with_suffix(".out").read_text()) for path in folders]


@contextlib.contextmanager
def _open_process(command: Sequence[str], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with folder.with_suffix(".out").open("w") as out, folder.with_suffix(".err").open("w") as err:
        process = subprocess.Popen(command, stdout=out, stderr=err, cwd=ROOT, env=environment)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def _wait_for(condition: Callable[[], bool], processes: Sequence[subprocess.Popen[bytes]], folders: list[Path]) -> None:
    while not condition():
        for process, folder in zip(processes, folders, strict=False):
            if process.poll():
                raise RuntimeError(f"{folder.name} failed:\n{folder.with_suffix('.err').read_text()}")
        time.sleep(POLL_S)


def _run_script(plan: WorkerPlan, argv: list[str]) -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from spikemesh.diloco.attached import swarm as module

    folder = Path(plan.folder)
    attach = module.attach
    close = module.Swarm.close

    def attach_as_planned(*args: Any, **kwargs: Any) -> module.Swarm:
        swarm = attach(*args, **kwargs | plan.options, folder=folder)
        if plan.kill_after_updates is not None:
            register_optimizer_step_pre_hook(lambda *_: kill_if_due(swarm))
        return swarm

    def kill_if_due(swarm: module.Swarm) -> None:
        # The node's own count is exact, whereas `Run.statistics` can be half a second old.
        if swarm._node._service.worker.rounds._seq >= plan.kill_after_updates:
            folder.with_suffix(".killed").write_text(str(swarm.step))
            os.kill(os.getpid(), signal.SIGKILL)

    def close_and_report(swarm: module.Swarm) -> None:
        close(swarm)
        folder.with_suffix(".digest").write_text(swarm.digest)

    module.attach = attach_as_planned
    module.Swarm.close = close_and_report
    sys.argv = argv
    runpy.run_path(argv[0], run_name="__main__")


if __name__ == "__main__":
    _run_script(msgspec.json.decode(sys.argv[1], type=WorkerPlan), sys.argv[2:])
