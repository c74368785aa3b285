"""How well models remember: keys that were given values, and a text that is copied. Ours against a dense transformer.

Each learns a task from texts of 64 to 512 bytes, and is asked in texts of up to 2,048. Every run is kept under
benchmarks/results/recall_task as soon as it is done, and only what is missing is computed; `--again` computes it all. A
run takes two to seven minutes on one core. What was kept is told also of models that are not asked for.
"""

from __future__ import annotations

import argparse
from functools import partial
from itertools import product

from benchmarks.common.cache import add_rerun_option, load_cached, load_or_measure
from benchmarks.common.report import Report
from benchmarks.model.support.recall_tasks import Learning, learn
from benchmarks.model.support.training import Dense, Spiking

MODELS = {
    "nano": Spiking(),
    "nano_without_recall": Spiking(settings=(("model.copy_length", 0),)),
    **{f"transformer.{rate:g}": Dense(learning_rate=rate) for rate in (1e-3, 4e-3)},
}
TASKS = ("recall", "copying")
STEPS = (400, 800)
"""Of 2,048 bytes."""
TARGETS = {"recall.800.nano.16.512": 0.9}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--task", nargs="+", choices=TASKS, default=TASKS)
    parser.add_argument("--model", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--steps", nargs="+", type=int, choices=STEPS, default=STEPS)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    given = report.arguments
    for task, steps, name in product(TASKS, STEPS, MODELS):
        run = Learning(model=MODELS[name], task=task, num_steps=steps)
        place = ("recall_task", f"{task}.{name}.{steps}", run.describe())
        if task in given.task and steps in given.steps and name in given.model:
            done = load_or_measure(*place, partial(learn, run), rerun=given.rerun)
        else:
            done = load_cached(*place)
        for kind, right in (done["right"] if done else {}).items():
            key = f"{task}.{steps}.{name}.{kind}"
            report.at_least(key, right, "of the answers", target=TARGETS.get(key), note=f"after {steps} steps")
    return report.finish()
