"""Measure the share of honest tokens that sealers use, in the situations in which screening used to discard them.

Work with a negligible weight counts as unused, and so does a pause that screening causes. Work that arrives after the
budget is spent does not count at all.
"""

from __future__ import annotations

from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from benchmarks.common.corpora import Stories
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report
from benchmarks.swarm.speedup_parts.runs import Lab, SwarmRun, describe_swarm, make_swarm
from benchmarks.swarm.speedup_parts.setups import SPIKING
from benchmarks.swarm.support.emulation import Outcome, Swarm, Volunteer, make_key
from benchmarks.swarm.support.tasks import Task
from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.data import TokenizedText
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.swarm.codec import Rejection

GUESTS = SwarmRun(setup=replace(SPIKING, rounds=60), workers=16)


class Trained(NamedTuple):
    """A finished run, and the part of its work that a scenario is about."""

    task: Task
    swarm: Swarm
    outcomes: list[Outcome]


def count_tokens(outcomes: Iterable[Outcome]) -> dict[str, int]:
    """Return the number of tokens with each fate."""
    counts = Counter[str]()
    for outcome in outcomes:
        if outcome.fate != Rejection.FINISHED:
            counts[str(outcome.fate)] += outcome.num_tokens
    return dict(counts.most_common())


def describe_fates(counts: Mapping[str, int]) -> str:
    total = sum(counts.values())
    return ", ".join(f"{100 * count / total:.1f} % {fate}" for fate, count in counts.items())


def _start(folders: Namespace) -> tuple[Task, Swarm]:
    task, private_text = GUESTS.setup.make_task(GUESTS.preset, folders.books)
    return task, make_swarm(GUESTS, task, private_text)


def last_quarter(folders: Namespace) -> Trained:
    """The last quarter of a run of 16 guests."""
    task, swarm = _start(folders)
    swarm.run(task.train_config)
    return Trained(task, swarm, [outcome for outcome in swarm.outcomes if outcome.progress >= 3 / 4])


def sixth_epoch(folders: Namespace) -> Trained:
    """The last sixth of a run in which 16 guests together read a text six times."""
    task, swarm = _start(folders)
    whole = task.corpus.train_text
    num_bytes = TokenizedText(whole, task.family.tokenizer).estimate_bytes(task.train_config.budget_tokens // 6)
    for index, guest in enumerate(swarm.volunteers):
        guest.worker = task.make_worker(whole[:num_bytes], index)
    swarm.run(task.train_config)
    return Trained(task, swarm, [outcome for outcome in swarm.outcomes if outcome.progress >= 5 / 6])


def storybook(folders: Namespace) -> Trained:
    """A fast guest and a slow one continue `storybook` with its preset, on the stories that it has read."""
    preset = load_preset("storybook")
    stories = Stories(folders.stories)
    corpus = InMemoryDataset(stories.read("train"), stories.read("test"))
    model = SpikingLM.from_pretrained("storybook")
    theta0 = ParameterVector(model)[:]
    task = Task(SpikingFamily(model.config), theta0, corpus, preset.train.with_num_updates(24), preset.outer)
    swarm = make_swarm(replace(GUESTS, workers=2, sealers=1), task, ConcatenatedText(stories.read("valid")))
    fast, slow = swarm.volunteers
    fast.step_duration = 0.5
    slow.step_duration = 4.0
    swarm.run(task.train_config)
    return Trained(task, swarm, swarm.outcomes)


def raised_budget(folders: Namespace) -> Trained:
    """16 guests finish a run. Its budget is doubled, and four of them resume for 16 rounds."""
    task, swarm = _start(folders)
    config = task.train_config
    swarm.run(config)
    finished = swarm.end_time
    swarm.volunteers = swarm.volunteers[:4]
    for guest in swarm.volunteers:
        guest.stop_time = finished + 16 * config.inner_steps
    swarm.run(config.replace(budget_tokens=2 * config.budget_tokens))
    return Trained(task, swarm, [outcome for outcome in swarm.outcomes if outcome.time > finished])


def slow_guests(folders: Namespace) -> Trained:
    """The eight of 16 guests that are eight times slower than the others."""
    task, swarm = _start(folders)
    slow_keys = {guest.key for guest in swarm.volunteers[::2]}
    for guest in swarm.volunteers:
        guest.step_duration = 4.0 if guest.key in slow_keys else 0.5
    swarm.run(task.train_config)
    return Trained(task, swarm, [outcome for outcome in swarm.outcomes if outcome.key in slow_keys])


def new_guests(folders: Namespace) -> Trained:
    """Rounds 4 to 8 of 16 newcomers, who replace all guests after 45 of 60 rounds."""
    task, swarm = _start(folders)
    round_steps = task.train_config.inner_steps
    change = 45 * round_steps
    newcomers = []
    for number, guest in enumerate(swarm.volunteers, start=GUESTS.workers):
        guest.stop_time = change
        worker = task.make_worker(task.corpus.train_text, number)
        newcomers.append(Volunteer(key=make_key(number), worker=worker, time=change, sealer=guest.sealer))
    swarm.volunteers = [*swarm.volunteers, *newcomers]
    swarm.run(task.train_config)
    outcomes = [outcome for outcome in swarm.outcomes if 3 < (outcome.time - change) / round_steps <= 8]
    return Trained(task, swarm, outcomes)


SCENARIOS = (last_quarter, sixth_epoch, storybook, raised_budget, slow_guests, new_guests)


def train_scenario(scenario: Callable[[Namespace], Trained], folders: Namespace) -> dict[str, Any]:
    task, swarm, outcomes = scenario(folders)
    credited_tokens = sum(outcome.credited_tokens for outcome in outcomes)
    return describe_swarm(task, swarm) | {"honest": count_tokens(outcomes), "credited_tokens": credited_tokens}


def measure_honest_work(report: Report) -> None:
    lab = Lab(rerun=report.arguments.rerun, cache="public_run")
    for scenario in SCENARIOS:
        name = scenario.__name__
        report.begin(name)
        result = lab.measure(name, GUESTS.describe(), partial(train_scenario, scenario, report.arguments))
        counts = result["honest"]
        total = sum(counts.values())
        note = f"{scenario.__doc__} {describe_fates(counts)}. The run ends at {result['loss']} bits per byte"
        report.record(f"{name}.used", 100 * counts.get("used", 0) / total, "%", note=note)
        report.record(f"{name}.credited", 100 * result["credited_tokens"] / total, "%", note="of the same tokens")
