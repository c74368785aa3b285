"""Score a model on the tasks of lm-evaluation-harness. This is `spikemesh.evaluate_tasks` and `eval --tasks`."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from spikemesh.errors import DataError, StoreError, require_extras
from spikemesh.lm.train.config import SMALL_MODEL_PARAMETERS
from spikemesh.models.card import CARD_NAME, CARD_SUFFIX, SIGNATURE
from spikemesh.models.evaluation import check_device
from spikemesh.models.loading import SavedModel, find_source_run
from spikemesh.models.task_scores import TaskScore, add_to_card, save_scores
from spikemesh.utils.files.atomic import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.system.cards import select_card

if TYPE_CHECKING:
    from spikemesh.run.handle import Run


class TaskResults(msgspec.Struct, frozen=True):
    """The result of `evaluate_tasks`.

    Attributes:
        scores: One entry for each metric of each task.
        saved_in: The model card or the run's folder that has received them, if any.
    """

    scores: list[TaskScore]
    saved_in: Path | None


def evaluate_tasks(
    source: str | Path | Run,
    tasks: str | Sequence[str],
    *,
    include_path: str | Path | None = None,
    num_fewshot: int | None = None,
    limit: int | None = None,
    device: str = "auto",
    progress: Progress = SILENT,
) -> TaskResults:
    """Run tasks of lm-evaluation-harness (Gao et al. 2023) in float32. This needs the extra `eval`.

    The scores of a local export go into its model card. Those of a run are saved in its folder, and go into the card
    of any export of the same weights.

    Args:
        source: Any model that `evaluate` takes.
        tasks: The names of tasks or groups, as a list or separated by commas.
        include_path: A folder with your own tasks. A task can run code, so use only those that you trust.
        num_fewshot: The number of solved examples in each prompt. The default is the task's.
        limit: Score only this many examples of each task.
        device: See `evaluate`. `"auto"` takes a graphics card unless the model is small.
        progress: Receives progress updates.

    Raises:
        DataError: If a task does not exist, or if its dataset cannot be read.
        MissingPackage: If lm-eval is not installed.

    Example:
        >>> import spikemesh
        >>> spikemesh.evaluate_tasks("runs/mine", "piqa,lambada_openai").scores  # doctest: +SKIP
    """
    names = [name.strip() for name in (tasks.split(",") if isinstance(tasks, str) else tasks) if name.strip()]
    if not names:
        raise ValueError("expected the name of at least one task, such as piqa")
    if (limit is not None and limit < 1) or (num_fewshot or 0) < 0:
        raise ValueError(f"expected limit >= 1 and num_fewshot >= 0, got {limit} and {num_fewshot}")
    if include_path is not None and not Path(include_path).is_dir():
        raise DataError(f"{include_path} is not a folder.", hint="Pass the folder that has the tasks' YAML files.")
    check_device(device)
    path = Path(source) if isinstance(source, str | Path) else source.path
    find_source_run(path)
    require_extras("train", "eval", what="running tasks")
    select_card(device)
    progress.begin("finding the tasks", 0)
    from spikemesh.lm.train.device import find_gpu, require_device
    from spikemesh.lm.train.evaluation import make_scoring_plan
    from spikemesh.lm.train.gpu.faults import explain_lost_gpu
    from spikemesh.lm.train.step import DeviceModel
    from spikemesh.models.harness import HarnessModel, Tasks

    chosen = Tasks(names, None if include_path is None else Path(include_path))
    progress.begin(f"reading {path.name}", 0)
    model = SavedModel(path)
    if device == "auto":
        is_small = model.family.num_parameters < SMALL_MODEL_PARAMETERS
        device = "cpu" if is_small else find_gpu() or "cpu"
    device = require_device(device)
    with explain_lost_gpu(device):
        on_device = DeviceModel(model.family, model.load_on_cpu().module, make_scoring_plan(device))
        scores = chosen.score(HarnessModel(on_device, model.seq_len, progress), num_fewshot=num_fewshot, limit=limit)
    try:
        return TaskResults(scores, _save(model, scores))
    except StoreError as error:  # The scores may have taken hours.
        logging.getLogger(__name__).warning("spikemesh: the scores were not saved: %s", error)
        return TaskResults(scores, None)


def _save(model: SavedModel, scores: Sequence[TaskScore]) -> Path | None:
    if model.folder is not None:
        save_scores(model.folder, model.merged.digest, scores)
        return model.folder.path
    path = model.source / CARD_NAME if model.source.is_dir() else model.source.with_suffix(CARD_SUFFIX)
    with os_errors("reading", path):
        # A link leads into the Hub's cache, and another program's card is not ours to edit.
        card = path.read_text("utf-8", "surrogateescape") if path.is_file() and not path.is_symlink() else ""
    if SIGNATURE not in card:
        return None
    write_file_atomic(path, add_to_card(card, scores).encode(errors="surrogateescape"))
    return path
