"""Choose the one folder that a merge copies its auxiliary files (config, tokenizer and so on) from.

Files of different folders are never mixed, so the output's config and tokenizer always belong together. Only
the stop tokens of the other folders are added.

The candidates are the folders of the inputs and of the base model, unless the user names a folder with `--aux-from`.
Several inputs can hold the same source.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from spikemesh.checkpoint.hf.auxiliary_files import AuxFolder, scan_folder
from spikemesh.checkpoint.hf.chat import read_chat_template
from spikemesh.checkpoint.hf.model_config import NAME as CONFIG_NAME
from spikemesh.checkpoint.hf.model_config import read_config
from spikemesh.checkpoint.hf.tensor_names import TensorTable
from spikemesh.checkpoint.hf.vocabulary import read_differing_vocabularies, read_vocabulary
from spikemesh.checkpoint.io.destination import is_single_file
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.plan.config_checks import iter_token_tensors, parse_labels, read_labels, require_same_labels
from spikemesh.checkpoint.plan.prepare import PreparedMerge
from spikemesh.checkpoint.plan.sources import BASE_INDEX
from spikemesh.checkpoint.plan.tensors import Plan
from spikemesh.errors import CheckpointError
from spikemesh.utils.files.hub import resolve_model_path
from spikemesh.utils.units import quote_path


def choose_aux_folder(prepared: PreparedMerge, out: Path, aux_from: str | Path | None) -> AuxFolder | None:
    """Return the auxiliary files to copy to `out`, or None if there is no folder to copy them from.

    Raises:
        CheckpointError: If no folder's config describes the output, if the chosen folder has other labels or
            another vocabulary than the output's tensors, or if the user must choose among chat templates.
    """
    if aux_from is None and not prepared.conversion.fits_folders:
        return None
    is_folder = not is_single_file(out)
    chosen = _choose_folder(prepared, must_fit=is_folder) if aux_from is None else _scan_named_folder(aux_from)
    if chosen is not None and not is_folder:
        # A single file has no room for other files. The report still lists those that the user loses.
        return replace(chosen, files={}, skipped=tuple(sorted([*chosen.files, *chosen.skipped])))
    if chosen is not None and chosen.files:
        _require_matching_labels(prepared, chosen)
        _require_matching_tokenizer(prepared.plan, chosen)
        if aux_from is None:  # Fine-tuning often replaces the template of the base.
            _require_one_template(list_related_folders(prepared, chosen, with_base=False))
    return chosen


def describe_omitted_config(prepared: PreparedMerge, out: Path, chosen: AuxFolder | None) -> tuple[str, ...]:
    """Return a warning if the folder `out` gets no config, although one lies next to an input that is a file."""
    if is_single_file(out) or (chosen is not None and chosen.files):
        return ()
    for checkpoint in prepared.files.values():
        folder = checkpoint.path.parent
        if checkpoint.files and checkpoint.path.is_file() and (folder / CONFIG_NAME).is_file():
            return (
                f"the output has no {CONFIG_NAME} and no tokenizer, because {checkpoint.path} was passed as a file. To "
                f"copy them, pass its folder instead, or name that folder (--aux-from {quote_path(folder)}).",
            )
    return ()


def _scan_named_folder(aux_from: str | Path) -> AuxFolder:
    folder = resolve_model_path(Path(aux_from))
    if not folder.is_dir():
        raise CheckpointError(
            f"{folder} is not a folder.", hint="Pass the folder with the config and tokenizer (--aux-from)."
        )
    chosen = scan_folder(folder)
    if not chosen.files:
        raise CheckpointError(f"{folder} has no config files to copy.", hint="Pass a model folder (--aux-from).")
    return chosen


def _choose_folder(prepared: PreparedMerge, *, must_fit: bool) -> AuxFolder | None:
    """Return the best folder among those of the inputs and the base. The order of the inputs does not matter.

    With `must_fit`, raise `CheckpointError` if that folder has files to copy, but its model lacks some output tensor.
    """
    plan = prepared.plan
    supplied = [tensor for tensor in plan.tensors if not tensor.is_computed]
    num_supplied = Counter(index for tensor in supplied for index in tensor.operand_indices)
    merged_inputs = {checkpoint.path for source in prepared.sources for checkpoint in source.merges}

    ranked = []
    for index, checkpoint, folder in _iter_folders(prepared):
        is_base = index == BASE_INDEX
        fits = _has_all_tensors(plan.tables[index], plan)
        rank = (  # The folder with the smallest rank is chosen.
            not folder.files,
            not fits,
            checkpoint.path in merged_inputs,  # Originals come first, so that merging in stages copies the same files.
            -num_supplied[index],  # If `--take` selects a classifier or embedding, its labels and tokens follow.
            not read_chat_template(folder),  # Its tokenizer also has the marks that the template writes.
            is_base,  # Fine-tuning can change the labels and the chat template.
            not read_labels(checkpoint),  # Class names are better than placeholders such as LABEL_0.
            0 if is_base else -prepared.sources[index].weight,
            -len(folder.files),
            folder.compute_digest(),  # The contents break a tie, because names and positions of inputs are arbitrary.
        )
        ranked.append((rank, fits, folder))
    if not ranked:
        return None

    _, fits, best = min(ranked, key=lambda candidate: candidate[0])
    if must_fit and best.files and not fits:
        raise CheckpointError(
            f"no model folder has all tensors of the output, so a config such as that of {best.folder} may make "
            "loaders drop some of them.",
            hint="Choose the config of the result (--aux-from FOLDER), or exclude the extra tensors "
            "(--exclude PATTERN).",
        )
    return best


def _iter_folders(prepared: PreparedMerge) -> Iterator[tuple[int, Checkpoint, AuxFolder]]:
    """Yield the index, the checkpoint and the files of each input or base that was passed as a folder."""
    models = [(index, holder) for index, source in enumerate(prepared.sources) for holder in source.holders]
    if prepared.plan.base is not None:
        models.append((BASE_INDEX, prepared.plan.base.checkpoint))
    for index, checkpoint in models:
        # The folder around a checkpoint that was passed as a file may hold unrelated, private files.
        if checkpoint.files and checkpoint.path.is_dir():
            yield index, checkpoint, scan_folder(checkpoint.path, [file.path.name for file in checkpoint.files])


def list_related_folders(prepared: PreparedMerge, chosen: AuxFolder, *, with_base: bool) -> list[AuxFolder]:
    """Return the folders of the models whose behavior the output inherits, and whose tokens are those of `chosen`."""
    checkpoints = []
    folders = []
    for index, checkpoint, folder in _iter_folders(prepared):
        is_added = with_base if index == BASE_INDEX else prepared.sources[index].weight > 0
        if is_added:
            checkpoints.append(checkpoint)
            folders.append(folder)
    vocabularies = read_differing_vocabularies(dict(enumerate(checkpoints)))
    own = read_vocabulary(chosen.folder) if vocabularies else None
    if own is None:
        return folders
    return [folder for number, folder in enumerate(folders) if vocabularies.get(number, own).digest == own.digest]


def _require_one_template(folders: Sequence[AuxFolder]) -> None:
    templates = {template: folder.folder for folder in folders if (template := read_chat_template(folder))}
    if len(templates) > 1:
        first, second, *_ = templates.values()
        raise CheckpointError(
            f"{first} and {second} have different chat templates, and the output can have only one.",
            hint="Choose the model whose template, tokenizer and config it gets (--aux-from FOLDER).",
        )


def _has_all_tensors(table: TensorTable, plan: Plan) -> bool:
    """Return whether a model has every float tensor of the output in the same shape, so that its config fits."""
    outputs = [tensor.result for tensor in plan.tensors if tensor.dtype.kind == "float"]
    return all(output.name in table.tensors and table.tensors[output.name].shape == output.shape for output in outputs)


def _require_matching_labels(prepared: PreparedMerge, chosen: AuxFolder) -> None:
    """Reject a config that lists the classes of the output's classifier in another order."""
    labels = parse_labels(json.loads(read_config(chosen.files) or b"{}"))
    inputs = [(source.checkpoint.path, read_labels(source.checkpoint)) for source in prepared.sources]
    for tensor in prepared.plan.tensors:
        operands = [inputs[index] for index, _ in tensor.sources if index != BASE_INDEX]
        hint = "Copy the config from the model that supplies the classifier (--aux-from FOLDER)."
        require_same_labels(tensor.result, [*operands, (chosen.folder, labels)], hint)


def _require_matching_tokenizer(plan: Plan, chosen: AuxFolder) -> None:
    """Reject a tokenizer that numbers the tokens differently from the rows of the output's embedding."""
    first = next(iter_token_tensors(plan), None)  # The plan's checks ensure that all have one vocabulary.
    if first is None:
        return
    tensor, expected = first
    actual = read_vocabulary(chosen.folder)
    if actual is not None and actual.digest != expected.digest:
        raise CheckpointError(
            f"the tokenizer of {chosen.folder} does not fit the rows of {tensor.name[:200]!r}: "
            f"{expected.describe_difference(actual)}.",
            hint=f"Copy the one that fits (--aux-from {quote_path(expected.path.parent)}).",
        )
