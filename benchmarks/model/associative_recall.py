"""Compare `nano` with a transformer on associative recall and on copying.

Each model learns a task from sequences of 64 to 512 bytes and is tested on sequences of up to 2,048 bytes. A run takes
two to seven minutes on one core. Each finished run is cached in benchmarks/results/associative_recall. Cached runs are
reported even if the options do not select them.
"""

from __future__ import annotations

import argparse
from functools import partial
from itertools import product

from benchmarks.common.cache import add_rerun_option, load_cached, load_or_measure
from benchmarks.common.report import Report
from benchmarks.model.support.recall_tasks import TaskRun, train_on_task
from benchmarks.model.support.training import SpikingSpec, TransformerSpec

MODELS = {
    "nano": SpikingSpec(),
    "nano_no_copy_head": SpikingSpec(overrides=(("model.copy_length", 0),)),
    **{f"transformer.{rate:g}": TransformerSpec(learning_rate=rate) for rate in (1e-3, 4e-3)},
}
TASKS = ("recall", "copying")
STEPS = (400, 800)
"""The training lengths, in steps of 2,048 bytes."""
TARGETS = {"recall.800.nano.16.512": 0.9}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--task", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--model", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--steps", nargs="+", type=int, choices=STEPS, default=STEPS)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    for task, steps, name in product(TASKS, STEPS, MODELS):
        run = TaskRun(model=MODELS[name], task=task, num_steps=steps)
        cache_key = ("associative_recall", f"{task}.{name}.{steps}", run.describe())
        if task in arguments.task and steps in arguments.steps and name in arguments.model:
            result = load_or_measure(*cache_key, partial(train_on_task, run), rerun=arguments.rerun)
        else:
            result = load_cached(*cache_key)
        for size, accuracy in (result["accuracy"] if result else {}).items():
            key = f"{task}.{steps}.{name}.{size}"
            report.at_least(key, accuracy, "accuracy", target=TARGETS.get(key), note=f"after {steps} steps")
    return report.finish()
