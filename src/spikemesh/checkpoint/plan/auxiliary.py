"""Choose the folder that a merge copies its auxiliary files (config, tokenizer and so on) from.

The candidates are the folders of the sources and of the base. The chosen config must describe all layers of the output.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from fractions import Fraction
from pathlib import Path

from spikemesh.advice import Remedy
from spikemesh.checkpoint.hf.auxiliary_files import (
    AuxFolder,
    AuxSelection,
    find_aux_files,
    scan_folder,
    select_aux_files,
)
from spikemesh.checkpoint.hf.model_config import has_labels, read_config
from spikemesh.checkpoint.hf.vocabulary import read_vocabulary
from spikemesh.checkpoint.io.destination import is_single_file
from spikemesh.checkpoint.plan.config_checks import (
    has_class_rows,
    iter_token_tensors,
    parse_labels,
    read_labels,
    require_same_labels,
)
from spikemesh.checkpoint.plan.sources import PreparedMerge, SourceCheckpoint
from spikemesh.checkpoint.plan.tensors import BASE_INDEX
from spikemesh.errors import CheckpointError
from spikemesh.utils.files.hub import resolve_model_path


def choose_aux_files(
    prepared: PreparedMerge, out: Path, aux_from: str | Path | None, *, is_replay: bool
) -> AuxSelection:
    """Select the auxiliary files to copy to `out`, and list those that are skipped.

    A replay repeats a merge that was accepted before, so its tokenizer is not checked again.
    """
    base = prepared.engine_inputs.base
    base_files = None if base is None else find_aux_files(base)
    if aux_from is None:
        config_sources = _find_label_sources(prepared) or _find_config_sources(prepared)
        preferred = select_aux_files(_list_candidates(config_sources)).source or base_files
    else:
        preferred = _scan_chosen_folder(resolve_model_path(Path(aux_from)))
        _require_matching_labels(prepared, preferred)
    candidates = _list_candidates(prepared.sources)
    selection = select_aux_files(candidates, preferred=preferred, base=base_files, single_file=is_single_file(out))
    if selection.source is not None and not is_single_file(out) and not is_replay:
        _require_matching_tokenizer(prepared, selection.source)
    return selection


def _scan_chosen_folder(folder: Path) -> AuxFolder:
    if not folder.is_dir():
        raise CheckpointError(
            f"{folder} is not a folder.", Remedy("pass the folder with the config and tokenizer", aux_from=...)
        )
    chosen = scan_folder(folder)
    if not chosen.files:
        raise CheckpointError(f"{folder} has no config files to copy.", Remedy("pass a model folder", aux_from=...))
    return chosen


def _require_matching_labels(prepared: PreparedMerge, chosen: AuxFolder) -> None:
    """Reject a config that lists the classes of the output's classifier in another order."""
    labels = parse_labels(json.loads(read_config(chosen.files) or b"{}"))
    inputs = [(source.checkpoint.path, read_labels(source.checkpoint)) for source in prepared.sources]
    for tensor in prepared.plan.tensors:
        operands = [inputs[index] for index, _ in tensor.sources if index != BASE_INDEX]
        remedy = Remedy("copy the config from the model that supplies the classifier", aux_from="FOLDER")
        require_same_labels(tensor.result, [*operands, (chosen.folder, labels)], remedy)


def _require_matching_tokenizer(prepared: PreparedMerge, chosen: AuxFolder) -> None:
    """Reject a tokenizer that numbers the tokens differently from the rows of the output's embedding."""
    first = next(iter_token_tensors(prepared.plan), None)  # The plan's checks ensure that all have one vocabulary.
    if first is None:
        return
    tensor, expected = first
    actual = read_vocabulary(chosen.folder)
    if actual is not None and actual.digest != expected.digest:
        raise CheckpointError(
            f"the tokenizer of {chosen.folder} does not fit the rows of {tensor.name[:200]!r}: "
            f"{expected.describe_difference(actual)}.",
            Remedy("copy the one that fits", aux_from=str(expected.path.parent)),
        )


def _list_candidates(sources: Iterable[SourceCheckpoint]) -> list[tuple[Fraction, AuxFolder]]:
    """Return (merge weight, auxiliary files) for the folder of each of these sources.

    If another input duplicates a source or was merged from it, its folder is listed too, with that source's weight.
    """
    copies = [(source.weight, copy) for source in sources for copy in (source.checkpoint, *source.aliases)]
    return [(weight, aux_folder) for weight, copy in copies if (aux_folder := find_aux_files(copy)) is not None]


def _find_label_sources(prepared: PreparedMerge) -> list[SourceCheckpoint]:
    """Return the sources whose config names the classes of the output, unless all configs have the same labels."""
    labels = [read_labels(source.checkpoint) for source in prepared.sources]
    base = prepared.engine_inputs.base
    if len({*labels, *([] if base is None else [read_labels(base)])}) == 1:
        return []
    indices = {
        index
        for tensor in prepared.plan.tensors
        for index, _ in tensor.sources
        if index != BASE_INDEX and has_class_rows(tensor.result, labels[index])
    }
    return [prepared.sources[index] for index in sorted(indices)]


def _find_config_sources(prepared: PreparedMerge) -> list[SourceCheckpoint]:
    """Return the sources whose config is likely to describe every layer of the output.

    The first choice is the sources that have probably added a classifier head. Such a source has tensors that the base
    lacks (or, without a base, that some other source lacks), and its config defines class labels. If there are no such
    sources, the result depends on whether the merge has a base:

    - With a base, return the sources that have tensors which the base lacks. An empty list means that the base's config
      should be used.
    - Without a base, return the sources that contribute to the most output tensors.
    """
    base = prepared.plan.base
    common_names = (
        set.intersection(*(set(table.tensors) for table in prepared.plan.inputs)) if base is None else base.tensors
    )
    tensor_counts = Counter[int]()
    with_new_tensors = set[int]()
    for tensor in prepared.plan.tensors:
        indices = [index for index, _ in tensor.sources if tensor.dtype.kind == "float" and index != BASE_INDEX]
        tensor_counts.update(indices)
        with_new_tensors.update(indices if tensor.name not in common_names else ())
    sources = dict(enumerate(prepared.sources))
    with_labels = [
        sources[i]
        for i in sorted(with_new_tensors)
        if any(has_labels(aux_folder.files) for _, aux_folder in _list_candidates([sources[i]]))
    ]
    max_tensors = max(tensor_counts.values(), default=0)
    return with_labels or [
        source
        for i, source in sources.items()
        if (i in with_new_tensors if base is not None else tensor_counts[i] == max_tensors)
    ]
