"""Choose the folder that a merge copies its auxiliary files (config, tokenizer and so on) from.

The candidates are the folders of the *sources* (the distinct checkpoints being merged) and of the *base* (the model
that they were fine-tuned from). The chosen config must describe all layers of the output. The chosen tokenizer must
match the rows of the output's embeddings.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from fractions import Fraction
from pathlib import Path

from spikemesh.checkpoint.full.config_checks import has_class_rows, parse_labels, read_labels, require_same_labels
from spikemesh.checkpoint.full.plan import BASE_INDEX
from spikemesh.checkpoint.full.sources import PreparedMerge, SourceCheckpoint
from spikemesh.checkpoint.hf.auxiliary_files import (
    AuxFolder,
    AuxSelection,
    find_aux_files,
    scan_folder,
    select_aux_files,
)
from spikemesh.checkpoint.hf.model_config import has_labels, read_config
from spikemesh.checkpoint.hf.vocab_alignment import VocabAlignment
from spikemesh.checkpoint.hf.vocabulary import read_vocabulary
from spikemesh.checkpoint.io.destination import is_single_file
from spikemesh.checkpoint.job import OutputSpec
from spikemesh.errors import CheckpointError
from spikemesh.files.hub import resolve_model_path


def choose_aux_files(prepared: PreparedMerge, spec: OutputSpec) -> AuxSelection:
    """Select the auxiliary files to copy to the output, and list those that are skipped."""
    aux_from = None if spec.aux_from is None else resolve_model_path(Path(spec.aux_from))
    candidates = _list_candidates(prepared.sources)
    base, alignment = prepared.engine_inputs.base, prepared.options.alignment
    base_files = None if base is None else find_aux_files(base)
    config_sources = _find_label_sources(prepared) or _find_config_sources(prepared)
    preferred = select_aux_files(_list_candidates(config_sources)).source or base_files
    if aux_from is not None and not aux_from.is_dir():
        raise CheckpointError(f"{aux_from} is not a folder. --aux-from needs the folder with the config and tokenizer.")
    if alignment is not None and not is_single_file(spec.out):
        preferred = _find_reference_aux_files(prepared, alignment, aux_from)
    elif aux_from is not None:
        preferred = scan_folder(aux_from)
    if aux_from is not None and (preferred is None or not preferred.files):
        raise CheckpointError(f"{aux_from} has no config files to copy. --aux-from needs a model folder.")
    if preferred is not None and (aux_from is not None or alignment is not None):
        _require_matching_labels(prepared, preferred)
    return select_aux_files(candidates, preferred=preferred, base=base_files, single_file=is_single_file(spec.out))


def _require_matching_labels(prepared: PreparedMerge, chosen: AuxFolder) -> None:
    """Reject a config that lists the classes of the output's classifier in another order."""
    labels = parse_labels(json.loads(read_config(chosen.files) or b"{}"))
    inputs = [(source.checkpoint.path, read_labels(source.checkpoint)) for source in prepared.sources]
    for tensor in prepared.plan.tensors:
        operands = [inputs[index] for index, _ in tensor.sources if index != BASE_INDEX]
        advice = "Copy the config from the model that supplies the classifier (--aux-from FOLDER)."
        require_same_labels(tensor.result, [*operands, (chosen.folder, labels)], advice)


def _list_candidates(sources: Iterable[SourceCheckpoint]) -> list[tuple[Fraction, AuxFolder]]:
    """Return (merge weight, auxiliary files) for the folder of each of these sources.

    If another input duplicates a source or was merged from it, its folder is listed too, with that source's weight.
    """
    copies = [(source.weight, copy) for source in sources for copy in (source.checkpoint, *source.aliases)]
    return [(weight, aux_folder) for weight, copy in copies if (aux_folder := find_aux_files(copy)) is not None]


def _find_label_sources(prepared: PreparedMerge) -> list[SourceCheckpoint]:
    """Return the sources whose config names the classes of the output, unless all configs have the same labels."""
    labels, base = [read_labels(source.checkpoint) for source in prepared.sources], prepared.engine_inputs.base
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
    tensor_counts, with_new_tensors = Counter[int](), set[int]()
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


def _find_reference_aux_files(
    prepared: PreparedMerge, alignment: VocabAlignment, aux_from: Path | None
) -> AuxFolder | None:
    """Find the auxiliary files of the model whose vocabulary the output uses (`alignment.reference`).

    If the user chose a folder with `aux_from`, use that folder instead. Raise `CheckpointError` if that folder's
    vocabulary differs from the output's.
    """
    if aux_from is not None:
        vocabulary = read_vocabulary(aux_from)
        if vocabulary is None or not vocabulary.is_equivalent(alignment.reference):
            raise CheckpointError(
                f"{aux_from} does not have the output's vocabulary, which is that of {alignment.reference.path}. "
                "--aux-from needs a folder with that tokenizer."
            )
        return scan_folder(aux_from)
    engine_inputs, pairs = prepared.engine_inputs, zip(prepared.sources, alignment.inputs, strict=True)
    candidates = [(source.weight, v.path.parent) for source, v in pairs if v.digest == alignment.reference.digest]
    folders = [(Fraction(1), alignment.reference.path.parent)] if alignment.reference is alignment.base else candidates
    files = [file.path for c in (*engine_inputs.inputs, *engine_inputs.extras) for file in c.files]
    weight_files = {folder: [path.name for path in files if path.parent == folder] for _, folder in folders}
    weighted = [(weight, scan_folder(folder, weight_files[folder])) for weight, folder in folders]
    selected = select_aux_files(weighted).source
    if selected is None:
        raise CheckpointError(
            f"cannot copy the tokenizer, because {alignment.reference.path} is not in a model folder. Put the model's "
            "config.json in the same folder as the tokenizer, or pass a model folder with --aux-from."
        )
    return selected
