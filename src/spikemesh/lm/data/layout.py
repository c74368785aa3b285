"""Recognize a dataset's own structure from its file names: its splits, and the files that only describe it.

The conventions are those of Hugging Face datasets. A file belongs to a split if its name or the name of one of its
folders contains the split's name as a word, as in `wiki.valid.raw`, `train-00000-of-00002.parquet` or `test/0.txt`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import PurePosixPath

from spikemesh.lm.data.decoding.tables import TABLE_SUFFIXES

TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
SPLITS = (TRAIN, VALIDATION, TEST)
SPLITS_BY_WORD = {
    **dict.fromkeys(("train", "training"), TRAIN),
    **dict.fromkeys(("validation", "valid", "val", "dev"), VALIDATION),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), TEST),
}

DATA_SUFFIXES = TABLE_SUFFIXES | {"", ".txt", ".text", ".raw", ".tokens", *(f".{word}" for word in SPLITS_BY_WORD)}
"""Only these files are assigned to a split by their own name, so that `train.py` and `test.py` are not."""

DESCRIPTION = re.compile(r"(readme|licen[cs]e|copying|citation)(\.\w+)?", re.IGNORECASE)
GENERATED = re.compile(
    r"(dataset_(dict|infos?)|state|vocab|tokenizer[\w.-]*|added_tokens|special_tokens_map)\.json|cache-\w+\.arrow"
)
"""The files that the `datasets` library and tokenizers write beside the data."""

REASON_METADATA = "metadata, not part of the data"


def get_suffix(name: str) -> str:
    """Return the lowercase extension of a file name, ignoring a final `.gz`, `.zst` or `.zstd`."""
    return PurePosixPath(re.sub(r"\.(gz|zstd?)$", "", name.lower())).suffix


def is_description(name: str) -> bool:
    return DESCRIPTION.fullmatch(PurePosixPath(name).name) is not None


def find_split(name: str) -> str | None:
    """Return the split that a relative path names. The outermost folder that names one decides."""
    path = PurePosixPath(name.lower())
    for part in path.parts if get_suffix(name) in DATA_SUFFIXES else path.parent.parts:
        if split := find_split_word(part):
            return split
    return None


def find_split_word(name: str) -> str | None:
    """Return the split that a word of `name` stands for. The last such word decides."""
    splits = [SPLITS_BY_WORD[word] for word in re.findall("[a-z]+", name.lower()) if word in SPLITS_BY_WORD]
    return splits[-1] if splits else None


def find_splits(sizes: Mapping[str, int]) -> dict[str, str]:
    """Map file names to splits, given each file's size. Return an empty dict if the dataset has no splits.

    A file that is named as test or validation data is never trained on, unless the user has chosen only that split.
    Files whose names say nothing are for training, unless the named ones include a training split and most bytes.
    """
    names = [name for name in sizes if not is_description(name)]
    splits = {name: split for name in names if (split := find_split(name))}
    kinds = set(splits.values())
    if kinds <= {TRAIN} or (len(kinds) == 1 and len(splits) == len(names)):
        return {}
    if TRAIN in kinds and 2 * sum(sizes[name] for name in splits) > sum(sizes[name] for name in names):
        return splits
    return dict.fromkeys(names, TRAIN) | splits


def find_unused(sizes: Mapping[str, int], splits: Mapping[str, str], *, for_scoring: bool) -> dict[str, str]:
    """Return the readable files that must not be used, with the reason for each.

    Training uses the training and validation splits. Scoring uses the test split, or else the validation split.
    """
    others = [name for name in sizes if not is_description(name)]
    # In a plain folder of texts, a README is text like any other. Beside splits or only tables, it is metadata.
    if not splits and not (others and all(get_suffix(name) in TABLE_SUFFIXES for name in others)):
        return {}
    unused = {name: REASON_METADATA for name in sizes if is_description(name)}
    if for_scoring:
        scored = TEST if TEST in splits.values() else VALIDATION
        return unused | {name: f"not in the {scored} split" for name in others if splits and splits.get(name) != scored}
    unused |= {name: "the test split, which is left for evaluation" for name in splits if splits[name] == TEST}
    return unused | {name: "not in any of the dataset's splits" for name in others if splits and name not in splits}
