"""Keep a model's scores on lm-eval's tasks: in its run's folder until it is exported, and then in its model card."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from spikemesh.models.card import format_field, quote, sanitize
from spikemesh.utils.files.atomic import make_folder, write_file_atomic
from spikemesh.utils.files.os_errors import os_errors

if TYPE_CHECKING:
    from spikemesh.run.folder import RunFolder

FOLDER_NAME = "scores"
HEADING = "## Benchmarks"
NEXT_HEADING = "## Limits"
INTRODUCTION = "These weights were scored by `spikemesh eval --tasks`, which runs lm-evaluation-harness."
TABLE_HEADER = "| task | metric | shots | examples | value | standard error |\n|---|---|--:|--:|--:|--:|"
INDEX_FIELD = "model-index"


class TaskScore(msgspec.Struct, frozen=True, kw_only=True):
    """One metric of one task. `spikemesh eval --tasks --json` prints the same fields.

    Attributes:
        task: The name of the task, or of a group of tasks.
        metric: Such as `acc`. If the task filters the model's answers, a comma and the filter's name follow.
        value: The result.
        stderr: Its standard error, if lm-eval estimates one.
        num_fewshot: The number of solved examples in each prompt. It may be None for a group.
        num_examples: The number of examples scored. None for a group.
        is_partial: Whether `limit` has left out any examples.
    """

    task: str
    metric: str
    value: float
    stderr: float | None
    num_fewshot: int | None
    num_examples: int | None
    is_partial: bool

    def format_cells(self) -> tuple[str, ...]:
        """Return the shots, the examples, the value and the standard error as text."""
        examples = "" if self.num_examples is None else f"{self.num_examples:,}"
        return (
            "" if self.num_fewshot is None else str(self.num_fewshot),
            f"only {examples or 'some'}" if self.is_partial else examples,
            f"{self.value:.4f}",
            "" if self.stderr is None else f"{self.stderr:.4f}",
        )


def read_scores(folder: RunFolder, digest: bytes) -> list[TaskScore]:
    """Return the saved scores of the run's model with this digest, oldest first. A damaged file has none."""
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        return msgspec.msgpack.decode(_get_path(folder, digest).read_bytes(), type=list[TaskScore])
    return []


def save_scores(folder: RunFolder, digest: bytes, scores: Sequence[TaskScore]) -> None:
    """Add to the saved scores of the run's model with this digest."""
    path = _get_path(folder, digest)
    with os_errors("creating", path.parent):
        make_folder(path.parent)
    write_file_atomic(path, msgspec.msgpack.encode([*read_scores(folder, digest), *scores]))


def _get_path(folder: RunFolder, digest: bytes) -> Path:
    return folder.path / FOLDER_NAME / f"{digest.hex()}.msgpack"


def add_to_card(card: str, scores: Sequence[TaskScore]) -> str:
    """Return a model card with these scores. Each replaces an earlier one of the same measurement.

    The user may have edited the card, so all else stays as it is.
    """
    for score in scores:
        card = _add_row(card, score)
        if not score.is_partial and math.isfinite(score.value):
            card = _add_to_index(card, score)
    return card


def _add_row(card: str, score: TaskScore) -> str:
    if TABLE_HEADER not in card:
        before, heading, after = card.partition(f"\n{NEXT_HEADING}\n")
        card = f"{before}\n{HEADING}\n\n{INTRODUCTION}\n\n{TABLE_HEADER}\n{heading}{after}"
    shots, examples, value, stderr = score.format_cells()
    measurement = f"\n| {quote(score.task)} | {quote(score.metric)} | {shots} | {examples} |"
    before, _, rest = card.partition(TABLE_HEADER)
    rows, blank_line, after = rest.partition("\n\n")
    rows = re.sub(f"{re.escape(measurement)}.*", "", rows).rstrip("\n")
    return f"{before}{TABLE_HEADER}{rows}{measurement} {value} | {stderr} |{blank_line or chr(10)}{after}"


def _add_to_index(card: str, score: TaskScore) -> str:
    """Add a score to the front matter, from which the Hub shows it. Leave a field that is no longer our JSON alone."""
    front_matter, end, body = card.partition("\n---\n")
    title = re.search("^# `(.*)`$", body, re.MULTILINE)
    line = re.search(f"\n{INDEX_FIELD}:(.*)", front_matter)
    if not front_matter.startswith("---\n") or not end:
        return card
    try:
        index: Any = json.loads(line[1]) if line else [{"name": title[1] if title else "model", "results": []}]
        results = list(index[0]["results"])
    except (ValueError, LookupError, TypeError):
        return card

    name = sanitize(score.task)
    metric = {"type": sanitize(score.metric), "value": round(score.value, 4)}
    dataset = {"name": name, "type": name, "args": {"num_few_shot": score.num_fewshot or 0}}
    result = next((each for each in results if each.get("dataset") == dataset), None)
    if result is None:
        result = {"task": {"type": "text-generation"}, "dataset": dataset, "metrics": []}
        index[0]["results"] = [*results, result]
    result["metrics"] = [*(each for each in result["metrics"] if each["type"] != metric["type"]), metric]
    other_fields = front_matter.replace(line[0], "") if line else front_matter
    return f"{other_fields}\n{format_field(INDEX_FIELD, index)}{end}{body}"
