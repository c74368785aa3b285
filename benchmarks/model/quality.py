"""Compare the spiking model with a Llama-style transformer that has the same tokenizer, at equal CPU time.

    tune        Tune both models on the books, with nine trials of two minutes each (50 CPU minutes).
    books       Train both tuned models for an hour, and the spiking one also for 20 minutes (145 CPU minutes).
    wikitext    Train both tuned models on WikiText-2 for five minutes (15 CPU minutes).
    ablations   Measure what binary spikes cost, and what the copy head gains on prose and on code (12 CPU minutes).
    stories     Choose the size, the weight decay and the text of `storybook` in short runs (35 CPU minutes).
    speed       Time the spiking models of `books` against the earlier byte model. This needs the git history.
    llama       Time the one-hour model against the transformer in llama.cpp. The first run compiles llama.cpp.
    tokens      Measure the bytes per token on the books, for each preset's size of the vocabulary.

A part first does what is missing of the parts that it builds on. Each run uses one thread and counts CPU time, so it
may share the machine, but all runs must use the same kind of CPU. `speed` and `llama` need an idle machine.

The result of each finished run is cached in benchmarks/results/quality, under a hash of its settings. Its model is kept
in --models. An interrupted run starts again from the beginning.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, get_args

from benchmarks import ROOT
from benchmarks.common.cache import add_rerun_option
from benchmarks.common.report import Report
from benchmarks.model.quality_parts import byte_model
from benchmarks.model.quality_parts.corpora import Books, Code, Split, Stories, WikiText
from benchmarks.model.quality_parts.lab import BPB, Lab, Run, prepare_process
from benchmarks.model.quality_parts.recipes import SPIKING, TRANSFORMER, Recipe
from benchmarks.model.quality_parts.speed import report_against_bytes, report_against_llama_cpp
from benchmarks.model.quality_parts.tuning import find_best
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.presets import PRESET_NAMES, load_preset
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig
from spikemesh.utils.system.process import usable_cores

HOUR_S = 3600
SHORT_S = 1200
WIKITEXT_S = 300
STORIES_S = 420

TARGET_LOSS = 1.50
TARGET_RATIO = 1.01
TARGET_COPY_GAIN = 0.015


class BookRuns(NamedTuple):
    """The runs of the part `books`."""

    spiking: Run
    transformer: Run
    spiking_20min: Run


def find_tuned_recipes(lab: Lab, books: Books) -> list[Recipe]:
    """Return the best trials of the spiking model and of the transformer."""
    return [find_best(trials).recipe for trials in lab.tune_all([SPIKING, TRANSFORMER], books)]


def plan_book_runs(lab: Lab, books: Books) -> BookRuns:
    spiking, transformer = find_tuned_recipes(lab, books)
    return BookRuns(
        spiking=Run(spiking.scale_to(HOUR_S), books, "test"),
        transformer=Run(transformer.scale_to(HOUR_S), books, "test"),
        spiking_20min=Run(spiking.scale_to(SHORT_S), books, "test"),
    )


def report_losses(report: Report, lab: Lab, runs: dict[str, Run], targets: dict[str, float]) -> dict[str, float]:
    """Measure the named runs, and report and return their losses. `targets` has the highest allowed loss of some."""
    losses = {}
    for (name, run), result in zip(runs.items(), lab.measure_all(list(runs.values())), strict=True):
        losses[name] = result["bits_per_byte"]
        training = f"{result['num_train_bytes'] / 1e6:.1f} MB in {run.recipe.cpu_s:,} CPU seconds"
        note = f"{run.split} split; {result['num_parameters']:,} parameters; {training}; {run.name}"
        report.at_most(f"{name}.loss", losses[name], BPB, target=targets.get(name), note=note)
    return losses


def run_tune(report: Report, lab: Lab, books: Books) -> None:
    for trials in lab.tune_all([SPIKING, TRANSFORMER], books):
        best = find_best(trials)
        for trial in trials:
            note = "validation split; chosen" if trial is best else "validation split"
            report.record(f"{trial.recipe.kind}.{trial.name}", trial.bits_per_byte, BPB, note=note)


def run_books(report: Report, lab: Lab, books: Books) -> None:
    targets = {"spiking": TARGET_LOSS, "spiking_20min": byte_model.LOSS}
    losses = report_losses(report, lab, plan_book_runs(lab, books)._asdict(), targets)
    ratio = losses["spiking"] / losses["transformer"]
    report.at_most("ratio", ratio, "times", target=TARGET_RATIO, note="loss of the spiking model / the transformer's")
    note = f"below the {byte_model.TRANSFORMER_LOSS} of the best byte transformer, at commit {byte_model.COMMIT}"
    report.record("gain_over_byte_transformer", byte_model.TRANSFORMER_LOSS - losses["spiking"], BPB, note=note)


def run_wikitext(report: Report, lab: Lab, books: Books) -> None:
    wikitext = WikiText(report.arguments.wikitext)
    recipes = find_tuned_recipes(lab, books)
    runs = {recipe.kind: Run(recipe.scale_to(WIKITEXT_S), wikitext, "test") for recipe in recipes}
    report_losses(report, lab, runs, {})


def run_ablations(report: Report, lab: Lab, books: Books) -> None:
    """Change the recipe from before the tuning, because the tuning would favor the unchanged model."""
    without_copy_head = SPIKING.change(copy_length=0)
    runs = {
        "prose": Run(SPIKING, books, "valid"),
        "prose.binary": Run(SPIKING.change(max_event=1, gate=False), books, "valid"),  # A gate harms binary spikes.
        "prose.without_copy_head": Run(without_copy_head, books, "valid"),
        "code": Run(SPIKING, Code(), "valid"),
        "code.without_copy_head": Run(without_copy_head, Code(), "valid"),
    }
    losses = report_losses(report, lab, runs, {})
    note = "at equal CPU time"
    report.record("prose.binary.cost", losses["prose.binary"] - losses["prose"], BPB, note=note)
    gains = {text: losses[f"{text}.without_copy_head"] - losses[text] for text in ("prose", "code")}
    for text, gain in gains.items():
        report.record(f"{text}.copy_head.gain", gain, BPB, note=note)
    report.at_least("copy_head.gain", max(gains.values()), BPB, target=TARGET_COPY_GAIN, note="the larger of the two")


def run_stories(report: Report, lab: Lab, books: Books) -> None:
    """Use a small model and a quarter of the stories, so that a short run repeats its text as the real one does."""
    stories = Stories(report.arguments.stories, percent=25)
    recipe = replace(SPIKING, cpu_s=STORIES_S).change(num_layers=3, weight_decay=0.2)
    runs = {
        "start": Run(recipe, stories, "valid"),
        "less_decay": Run(recipe.change(weight_decay=0.05), stories, "valid"),
        "more_decay": Run(recipe.change(weight_decay=0.5), stories, "valid"),
        "with_books": Run(recipe, replace(stories, books=books), "valid"),
        "wider": Run(recipe.change_width(192), stories, "valid"),
    }
    report_losses(report, lab, runs, {})


def run_speed(report: Report, lab: Lab, books: Books) -> None:
    runs = plan_book_runs(lab, books)
    lab.measure_all([runs.spiking, runs.spiking_20min])
    models = {"spiking": lab.find_model(runs.spiking), "spiking_20min": lab.find_model(runs.spiking_20min)}
    report_against_bytes(report, models, books.read("test"), lab.folder, num_turns=report.arguments.turns)


def run_llama(report: Report, lab: Lab, books: Books) -> None:
    runs = plan_book_runs(lab, books)
    lab.measure_all([runs.spiking, runs.transformer])
    report_against_llama_cpp(
        report,
        lab.find_model(runs.spiking),
        lab.find_model(runs.transformer),
        books.read("test"),
        lab.folder,
        window=runs.transformer.recipe.train.seq_len,
        num_turns=report.arguments.turns,
    )


def run_tokens(report: Report, lab: Lab, books: Books) -> None:
    train_text = ConcatenatedText(books.read("train"))
    chapters = books.read("test")
    for vocab_size in sorted({load_preset(name).model.vocab_size for name in PRESET_NAMES}):
        tokenizer = add_tokenizer(SpikingFamily(ModelConfig(vocab_size=vocab_size)), train_text).tokenizer
        bytes_per_token = sum(map(len, chapters)) / sum(len(tokenizer.encode(chapter)) for chapter in chapters)
        report.record(f"vocabulary{vocab_size}", bytes_per_token, "bytes per token", note="test split")


PARTS = {
    "tune": run_tune,
    "books": run_books,
    "wikitext": run_wikitext,
    "ablations": run_ablations,
    "stories": run_stories,
    "speed": run_speed,
    "llama": run_llama,
    "tokens": run_tokens,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="default: %(default)s")
    parser.add_argument("--wikitext", type=Path, default=Path("build/data/wikitext-2"), help="default: %(default)s")
    parser.add_argument("--stories", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    parser.add_argument("--models", type=Path, default=ROOT / "build" / "quality", help="default: build/quality")
    parser.add_argument("--jobs", type=int, default=usable_cores(), help="runs at a time; default: one per core")
    parser.add_argument("--turns", type=int, default=100, help="repeats of each timing; default: 100")
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    books = Books(arguments.books)
    others = {"wikitext": [WikiText(arguments.wikitext)], "stories": [Stories(arguments.stories)]}
    corpora = [books, *others.get(arguments.part, [])]
    try:
        for corpus in corpora:
            for split in get_args(Split):
                corpus.read(split)
    except ValueError as error:
        parser.error(str(error))
    prepare_process()
    PARTS[arguments.part](report, Lab(arguments.models, arguments.jobs, arguments.rerun), books)
    return report.finish(arguments.part)
