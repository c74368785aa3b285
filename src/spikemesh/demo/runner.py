"""The demo's main flow: train one model with local volunteer processes, train two baselines, and write a report.

Four volunteers (the *swarm*) train the model. Partway through, one is killed and restarted, and a fifth joins. Progress
is saved in the demo's folder, so an interrupted demo can resume.

The first volunteer is the *founder*. It creates the run and its *genesis*, which is the run's immutable description.
The others join with a *ticket*, which is an invitation string from a running volunteer. A *digest* is a hash of a
volunteer's merged weights, so equal digests mean that the volunteers agree.
"""

from __future__ import annotations

import shutil
import signal
import time
from pathlib import Path

import msgspec
from rich import print as show

from spikemesh.codec import read_tensor_file
from spikemesh.demo.duration import Workload, choose_length, measure_step_s
from spikemesh.demo.live import LiveDisplay
from spikemesh.demo.processes import POLL_S, LocalSwarm, VolunteerProcess, have_converged
from spikemesh.demo.state import DemoState
from spikemesh.errors import SpikemeshError
from spikemesh.node import NodeStatistics
from spikemesh.report.progress import show_progress
from spikemesh.report.report import read_report, show_report
from spikemesh.report.schema import HistoryNode, HistoryPoint, RunLength
from spikemesh.report.wording import describe_length
from spikemesh.run.config.node_config import NodeConfig, encode_path
from spikemesh.run.config.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.volunteer import TrainingSetup, load_dataset
from spikemesh.store import Store
from spikemesh.system import usable_cores

NUM_VOLUNTEERS = 4
KILL_AT, LATE_AT = 0.4, 0.6
"""One volunteer is killed when training is 40% done, and the fifth ("late") volunteer joins at 60%."""

KILLED_INDEX, LATE_INDEX = 1, NUM_VOLUNTEERS
"""The positions of the killed volunteer and of the late volunteer in the list of volunteers."""

AGREE_TIMEOUT_S = 120.0
HISTORY_PERIOD_S = 2.0


def run_demo(folder: Path, *, data: Path | None, seed: int, preset: str, fresh: bool, full: bool, command: str) -> None:
    """Run or resume the demo and print its report. If the demo is already complete, only print the report.

    Args:
        folder: Holds the volunteers' folders, the saved state and the report.
        data: The dataset, or None for Python's standard library.
        seed: Seeds the initial weights and the batch order.
        preset: A preset name or the path of a TOML file.
        fresh: Delete an existing demo in `folder` first.
        full: Train all rounds, even if that exceeds the time budget.
        command: The command line to record in the report.
    """
    if fresh:
        _delete_demo(folder)
    state = DemoState.load(folder, seed=seed, command=command)
    if full and state.length is not None and state.length.shortened:
        raise SpikemeshError(
            f"{folder} holds a demo shortened to {state.length.num_rounds} of {state.length.full_rounds} rounds, and "
            "it cannot be extended. Add --fresh to start over, or choose another --folder."
        )
    if (folder / "report.json").exists():
        show_report(folder, read_report(folder))
        show("This demo is complete. To repeat it, add --fresh.")
        return
    if data is not None:  # Reject an unusable dataset before anything is written.
        load_dataset(TrainingSetup(config=NodeConfig(data=encode_path(data), data_shard=f"0/{NUM_VOLUNTEERS}")))
    folder.mkdir(parents=True, exist_ok=True)
    state.save(folder)
    for signal_number in (
        signal.SIGTERM,
        signal.SIGHUP,
    ):  # Treat these like Ctrl-C, so that no volunteer is left running.
        if signal.getsignal(signal_number) is signal.SIG_DFL:
            signal.signal(signal_number, signal.default_int_handler)
    try:
        _train_and_report(folder, state, data, preset, full=full)
    except KeyboardInterrupt:
        show(f"Stopped cleanly. Run the same command to resume (the state is in {folder}).")
        raise


def _train_and_report(folder: Path, state: DemoState, data: Path | None, preset: str, *, full: bool) -> None:
    from spikemesh.demo.baselines import train_baselines
    from spikemesh.demo.evaluation import make_node_report, make_report

    founder = RunFolder(folder / "volunteer-1")
    if not founder.has_genesis:
        from spikemesh.run.create import create_run

        show("Creating the run and calibrating its initial weights on the dataset ...")
        with show_progress() as progress:
            progress.begin("creating the initial weights", 0)
            create_run(founder, data=data, name="demo", preset=preset, seed=state.seed, progress=progress)
    if state.length is None:
        state.length = _choose_length(founder, preset, full=full)
        state.save(folder)
    print(describe_length(state.length), flush=True)
    volunteers = [_make_volunteer(folder, index, data, state.seed) for index in range(NUM_VOLUNTEERS + 1)]
    if not state.trained:
        with LocalSwarm(volunteers) as swarm:
            _train_swarm(swarm, folder, state)
        state.trained = True
        state.save(folder)
    print("Training the baselines: a single worker, and a worker with all data and 4x the batch size ...", flush=True)
    baselines = train_baselines(folder, founder, data, seed=state.seed, num_shards=NUM_VOLUNTEERS)
    nodes = [
        make_node_report(v.name, v.statistics(), killed=index == KILLED_INDEX, late=index == LATE_INDEX)
        for index, v in enumerate(volunteers)
    ]
    with show_progress() as progress:
        report = make_report(folder, state, nodes, founder, baselines, data, progress)
    show_report(folder, report)


def _choose_length(founder: RunFolder, preset: str, *, full: bool) -> RunLength:
    """Time a training step and reduce the number of rounds if the demo would take too long.

    The number of rounds is stored in the genesis, which normally must not change. Rewriting the genesis is safe here,
    because no volunteer has started yet.
    """
    genesis = founder.read_genesis()
    with show_progress() as progress:
        progress.begin("measuring a training step", 0)
        with Store.open(founder.path, create=False) as store:
            initial_weights = read_tensor_file(bytes(store.blobs.get(genesis.init_hash)))
        step_s = measure_step_s(genesis, initial_weights)
    train_config = load_preset(preset).train
    workload = Workload(train_config.num_rounds, train_config.inner_steps, usable_cores())
    length = choose_length(step_s, workload, full=full)
    rounds = {"num_rounds": length.num_rounds}
    founder.write_genesis(msgspec.structs.replace(genesis, train={**genesis.train, **rounds}))
    return length


def _make_volunteer(folder: Path, index: int, data: Path | None, seed: int) -> VolunteerProcess:
    """Configure volunteer `index`, counted from 0. The late volunteer shares the data shard of volunteer 0."""
    shard = f"{index % NUM_VOLUNTEERS}/{NUM_VOLUNTEERS}"
    options = ["--data-shard", shard, "--seed", str(seed * 1000 + index), "--bind", "127.0.0.1:0", "--threads", "1"]
    if data is not None:
        options += ["--data", str(data)]
    return VolunteerProcess(RunFolder(folder / f"volunteer-{index + 1}"), options)


def _train_swarm(swarm: LocalSwarm, folder: Path, state: DemoState) -> None:
    """Start the volunteers and monitor them until all have finished with equal digests."""
    clock = _Stopwatch(state.swarm_seconds)
    _start_all(swarm, state, clock)
    num_agreeing_polls = 0
    deadline: float | None = None
    next_sample_s = 0.0
    with LiveDisplay() as display:
        while num_agreeing_polls < 2:
            time.sleep(POLL_S)
            running = swarm.volunteers[: NUM_VOLUNTEERS + state.late]
            for volunteer in running:
                volunteer.check()
            statistics = [volunteer.statistics() for volunteer in running]
            state.swarm_seconds = clock.seconds()
            if state.train_start_s is None and any(s.volunteer and s.volunteer.step for s in statistics if s):
                state.train_start_s = state.swarm_seconds
            if state.late and all(s and s.volunteer and s.volunteer.state == "done" for s in statistics):
                state.train_end_s = state.train_end_s or state.swarm_seconds
            _inject_churn(swarm, state, _get_progress(statistics))
            if state.swarm_seconds >= next_sample_s:
                state.history.append(_make_history_point(state.swarm_seconds, running, statistics))
                next_sample_s = state.swarm_seconds + HISTORY_PERIOD_S
                state.save(folder)
            display.update(
                [(v.name, s, "") for v, s in zip(running, statistics, strict=True)], state.swarm_seconds, state.events
            )
            num_agreeing_polls = num_agreeing_polls + 1 if state.late and have_converged(statistics) else 0
            if _get_progress(statistics) >= 1.0:
                deadline = deadline or state.swarm_seconds + AGREE_TIMEOUT_S
                if state.swarm_seconds > deadline:
                    raise SpikemeshError(_describe_disagreement(running, statistics))


def _start_all(swarm: LocalSwarm, state: DemoState, clock: _Stopwatch) -> None:
    """Start the founder from its folder. Then start the others in turn, each with the previous volunteer's ticket."""
    members = swarm.volunteers[: NUM_VOLUNTEERS + state.late]
    ticket = str(members[0].folder.path)
    with show_progress() as progress:
        progress.begin("starting", len(members), "volunteers")
        for volunteer in members:
            volunteer.start(ticket)
            ticket = volunteer.wait_for_ticket()
            progress.advance(1)
    state.swarm_seconds = clock.seconds()
    state.add_event(f"{len(members)} volunteers started")


def _inject_churn(swarm: LocalSwarm, state: DemoState, progress: float) -> None:
    """Kill and restart one volunteer once `progress` reaches `KILL_AT`, and start the late volunteer at `LATE_AT`."""
    if not state.killed and progress >= KILL_AT:
        victim = swarm.volunteers[KILLED_INDEX]
        victim.kill()
        victim.start(str(victim.folder.path))
        state.killed = True
        state.add_event(f"{victim.name} killed (SIGKILL) and restarted")
    if not state.late and progress >= LATE_AT:
        late_joiner = swarm.volunteers[LATE_INDEX]
        late_joiner.start(swarm.volunteers[2].folder.ticket_path.read_text().strip())
        state.late = True
        state.add_event(f"{late_joiner.name} joins late with volunteer-3's ticket")


def _get_progress(statistics: list[NodeStatistics | None]) -> float:
    return max((s.volunteer.progress for s in statistics if s is not None and s.volunteer is not None), default=0.0)


def _make_history_point(
    t_s: float, volunteers: list[VolunteerProcess], statistics: list[NodeStatistics | None]
) -> HistoryPoint:
    nodes = [
        HistoryNode.from_statistics(v.name, s) for v, s in zip(volunteers, statistics, strict=True) if s is not None
    ]
    return HistoryPoint(t_s=t_s, nodes=nodes)


def _describe_disagreement(volunteers: list[VolunteerProcess], statistics: list[NodeStatistics | None]) -> str:
    states = ", ".join(
        f"{v.name}: {'no status' if s is None else f'{s.num_contributions} contributions, digest {s.digest[:12]}'}"
        for v, s in zip(volunteers, statistics, strict=True)
    )
    return f"the volunteers did not reach the same digest within {AGREE_TIMEOUT_S:.0f} s ({states})"


class _Stopwatch:
    """Measures elapsed seconds, continuing from the time spent before the demo was resumed."""

    def __init__(self, before_s: float) -> None:
        self._before_s, self._start_s = before_s, time.monotonic()

    def seconds(self) -> float:
        return self._before_s + time.monotonic() - self._start_s


def _delete_demo(folder: Path) -> None:
    """Delete `folder`, unless it holds something other than a demo."""
    if folder.exists():
        if not (folder / "demo.json").exists() and any(folder.iterdir()):
            raise SpikemeshError(
                f"{folder} does not look like a demo folder, so it was not deleted. Choose another --folder."
            )
        shutil.rmtree(folder)
