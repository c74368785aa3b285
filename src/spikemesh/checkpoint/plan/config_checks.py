"""Reject models whose tensors have matching names and shapes, but differ in meaning by their config or tokenizer.

There are three checks, which all run before any tensor is merged. `check_labels` compares the class that each row of a
classifier stands for, `check_vocabularies` the token that each row of an embedding stands for, and `check_settings`
config values such as the activation function, and the rules of the tokenizers.

Models are keyed by their index among the merge's sources. The model that they were fine-tuned from, if given, has the
key `BASE_INDEX`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import combinations, pairwise, zip_longest
from pathlib import Path

from spikemesh.checkpoint.hf.model_config import load_config
from spikemesh.checkpoint.hf.settings import find_difference
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS
from spikemesh.checkpoint.hf.tokenizer_rules import RULE_FILES, find_differing_rule, read_rules
from spikemesh.checkpoint.hf.vocabulary import (
    Vocabulary,
    find_differing_folders,
    hash_sentencepiece_model,
    read_differing_vocabularies,
)
from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo
from spikemesh.checkpoint.plan.sources import BASE_INDEX
from spikemesh.checkpoint.plan.tensors import Plan
from spikemesh.errors import CheckpointError
from spikemesh.utils.units import quote_path

NOT_A_CLASSIFIER = "token_type_embeddings.weight"
"""The end of the name of a tensor that has two rows in most BERT models, whatever their labels are."""
DEFAULT_LABEL = re.compile(r"LABEL_[0-9]+")
"""The label that transformers gives to a class that has no name."""


def read_labels(checkpoint: Checkpoint) -> tuple[str, ...]:
    """Return the label of each classifier row. The result is empty if the config does not name the classes."""
    return parse_labels(load_config(checkpoint))


def parse_labels(config: Mapping[str, object]) -> tuple[str, ...]:
    """Return the labels in a config of transformers or timm."""
    if isinstance(names := config.get("label_names"), list) and "id2label" not in config:
        return tuple(map(str, names))
    by_id = config.get("id2label")
    if not isinstance(by_id, dict):
        return ()
    labels = tuple(str(by_id.get(str(row))) for row in range(len(by_id)))
    return () if all(map(DEFAULT_LABEL.fullmatch, labels)) else labels


def _has_class_rows(tensor: TensorInfo, labels: Sequence[str]) -> bool:
    """Return whether the tensor may have one row per label. A classifier can have any name, so the shape decides.

    Object detectors have another row for "no object", and a transposed matrix has one column per label.
    """
    if not labels or not tensor.shape or tensor.name.endswith(NOT_A_CLASSIFIER):
        return False
    return tensor.shape[0] - len(labels) in (0, 1) or tensor.shape[1:] == (len(labels),)


def require_same_labels(tensor: TensorInfo, models: Iterable[tuple[Path, Sequence[str]]], hint: str) -> None:
    """Raise `CheckpointError` if a row of `tensor` stands for different classes in the (path, labels) pairs."""
    labeled = [(path, labels) for path, labels in models if _has_class_rows(tensor, labels)]
    for (path, labels), (other_path, other_labels) in combinations(labeled, 2):
        for row, (label, other) in enumerate(zip_longest(labels, other_labels, fillvalue="")):
            # A label may change its case, unless that makes it another of the model's labels.
            if label.casefold() != other.casefold() or (label != other and other in labels):
                raise CheckpointError(
                    f"row {row} of {tensor.name[:200]!r} is the class {label[:50]!r} in {path}, but {other[:50]!r} in "
                    f"{other_path} (id2label in config.json).",
                    hint=f"{hint} If the classes differ only in name, or if this tensor is not a classifier but has "
                    "the size of one, edit id2label to match.",
                )


def check_labels(plan: Plan) -> None:
    """Reject a merge that combines the classifier rows of different classes."""
    models = {index: (model.path, read_labels(model)) for index, model in _list_models(plan).items()}
    by_layer: dict[str, list[tuple[Path, tuple[str, ...]]]] = {}  # A weight and its bias must agree too.
    for tensor in plan.tensors:
        pattern = re.sub(r"(weight|bias)$", "*", tensor.name[:200])
        operands = by_layer.setdefault(pattern, [])
        operands += (models[index] for index, _ in tensor.sources)
        # Fine-tuning often reuses the base's classifier for new classes, so only a reordering counts for the base.
        if tensor.base is not None and any(sorted(labels) == sorted(models[BASE_INDEX][1]) for _, labels in operands):
            operands.append(models[BASE_INDEX])
        hint = f"Take the classifier from one input (--take {quote_path(f'{pattern}=INPUT')})."
        require_same_labels(tensor.result, operands, hint)


def check_vocabularies(plan: Plan) -> None:
    """Reject a merge whose embeddings and output heads come from models with different vocabularies."""
    first: Vocabulary | None = None
    for tensor, vocabulary in iter_token_tensors(plan):
        first = first or vocabulary
        if vocabulary.digest != first.digest:
            raise _make_vocabulary_error(tensor, first.describe_difference(vocabulary))
    _check_sentencepiece_models(plan)


def iter_token_tensors(plan: Plan) -> Iterator[tuple[TensorInfo, Vocabulary]]:
    """Yield each output tensor that has a row per token, once with the vocabulary of each model that it comes from.

    Yield nothing if all models have the same tokenizer files.
    """
    vocabularies = read_differing_vocabularies(_list_models(plan))
    embeddings = [tensor.result for tensor in plan.tensors if EMBEDDINGS.fullmatch(tensor.name)]
    embedding_rows = {embedding.shape[0] for embedding in embeddings if embedding.shape}
    for tensor in plan.tensors:
        for index in tensor.operand_indices:
            vocabulary = vocabularies.get(index)
            if vocabulary is not None and _has_token_rows(tensor.result, len(vocabulary.tokens), embedding_rows):
                yield tensor.result, vocabulary


def _has_token_rows(tensor: TensorInfo, num_tokens: int, embedding_rows: set[int]) -> bool:
    """Return whether the tensor is named or sized like one that has a row per token."""
    if _is_named_for_tokens(tensor.name) or num_tokens in tensor.shape:
        return True
    if embedding_rows:  # Embeddings are often padded, and other tensors then have the padded size too.
        return not embedding_rows.isdisjoint(tensor.shape)
    return max(tensor.shape, default=0) > num_tokens


def _is_named_for_tokens(name: str) -> bool:
    return bool(EMBEDDINGS.fullmatch(name) or HEADS.fullmatch(name))


def _check_sentencepiece_models(plan: Plan) -> None:
    """Compare the tokenizers that exist only in SentencePiece's binary format, byte for byte."""
    models = _list_models(plan)
    digests = {index: hash_sentencepiece_model(model) for index, model in models.items()}
    seen: dict[bytes, Path] = {}
    for tensor in plan.tensors:
        if not _is_named_for_tokens(tensor.name):
            continue
        for index in tensor.operand_indices:
            if digest := digests[index]:
                seen.setdefault(digest, models[index].path)
        if len(seen) > 1:
            paths = " and ".join(map(str, seen.values()))
            raise _make_vocabulary_error(tensor.result, f"{paths} have different SentencePiece models")


def _make_vocabulary_error(tensor: TensorInfo, difference: str) -> CheckpointError:
    return CheckpointError(
        f"the models have different vocabularies, so the rows of {tensor.name[:200]!r} stand for different tokens: "
        f"{difference}.",
        hint="Use mergekit, which matches rows by token, or take the embedding, the output head and the tokenizer "
        "from one input (--take PATTERN=INPUT --aux-from FOLDER).",
    )


def check_settings(plan: Plan) -> None:
    """Reject a merge of models whose configs or tokenizers differ in any setting that is not known to be harmless."""
    merged = {index for tensor in plan.tensors if not tensor.copied for index in tensor.operand_indices}
    models = [model for index, model in _list_models(plan).items() if index in merged]
    configs = [(model.path, config) for model in models if (config := load_config(model, check_encoding=True))]
    for (path, config), (other_path, other_config) in pairwise(configs):
        if difference := find_difference(config, other_config):
            key, value, other_value = difference
            raise CheckpointError(
                f"{key[:200]} is {value!r:.50} in the config of {path}, but {other_value!r:.50} in that of "
                f"{other_path}, so the same weights may compute different things.",
                hint="Merge models with the same settings, or choose the config of the result to merge these "
                "anyway (--aux-from FOLDER).",
            )
    _check_tokenizer_rules(dict(enumerate(models)))


def _check_tokenizer_rules(models: Mapping[int, Checkpoint]) -> None:
    """Compare the tokenizers with equal vocabularies. With others, all token rows come from one of the models."""
    folders = find_differing_folders(models, RULE_FILES)
    if not folders:
        return
    digests = {key: vocabulary.digest for key, vocabulary in read_differing_vocabularies(models).items()}
    rules = {key: read_rules(folder) for key, folder in folders.items()}
    for one, other in combinations(folders, 2):
        if digests.get(one) == digests.get(other) and (difference := find_differing_rule(rules[one], rules[other])):
            name, value, other_value = difference
            raise CheckpointError(
                f"the tokenizers differ in their {name}: {value!r:.150} in {folders[one]}, but "
                f"{other_value!r:.150} in {folders[other]}, so one text may give them different tokens.",
                hint="Merge models with the same tokenizer, or choose that of the result to merge these anyway "
                "(--aux-from FOLDER).",
            )


def _list_models(plan: Plan) -> dict[int, Checkpoint]:
    return {index: table.checkpoint for index, table in plan.tables.items()}
