"""Decide which tensors of different checkpoints are the same parameter.

Two tensors are merged if their names are equal. Checkpoints of one model often differ by a prefix, however.
`DataParallel` adds `module.` to every name, and a transformers model with a task head adds a prefix such as `bert.`.
The merge never guesses such a prefix, because `net.w` and `w` may as well be two different parameters. It removes only
the prefixes that the user names. `plan.checks` refuses the merge if the names still differ, and `suggest_prefixes`
supplies a hint for that error.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fnmatch import translate
from itertools import product

from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.errors import CheckpointError

HEADS = re.compile(
    r"(.*\.)?(lm_head|output|embed_out|output_layer|predictions|vocab_projector|(predictions|lm_head)\.decoder)\.weight"
)
"""Names of LM heads, which have one row per token."""
EMBEDDINGS = re.compile(r"(.*\.)?(embed_tokens|wte|tok_embeddings|word_embeddings|embed_in|shared|embedding)\.weight")
"""Names of input embeddings, which have one row per token."""
INVALID_NAMES = ("", "__metadata__")
"""Names that no output tensor may get. A safetensors header keeps its metadata under the second one."""

MAX_PREFIX_PARTS = 4
"""A suggested prefix has at most this many dotted parts. `state_dict.module.` has two."""
NUM_CANDIDATE_PREFIXES = 5
"""How many of a checkpoint's most frequent prefixes are tried for a suggestion."""


@dataclass(frozen=True)
class TensorTable:
    """A checkpoint's tensors, keyed by the names that they have in the merge."""

    checkpoint: Checkpoint
    tensors: dict[str, Tensor]


def compile_patterns(patterns: Iterable[str]) -> re.Pattern[str]:
    """Compile shell-style patterns into one case-sensitive regular expression that matches whole names."""
    return re.compile("|".join(map(translate, patterns)) or r"(?!)")


def strip_prefix(name: str, prefixes: Iterable[str]) -> str:
    """Remove the longest of `prefixes` that `name` starts with, so that the order of `prefixes` does not matter."""
    matching = [prefix for prefix in prefixes if name.startswith(prefix)]
    return name.removeprefix(max(matching, key=len, default=""))


def make_table(checkpoint: Checkpoint, prefixes: Collection[str]) -> TensorTable:
    """Return the checkpoint's tensors under their names without `prefixes`.

    Only the keys of the table change. Each `Tensor` keeps its stored name, from which the checkpoint's content hash is
    computed. A file therefore has the same hash in every merge, whichever prefixes are stripped.

    Raises:
        CheckpointError: If two tensors would get the same name, or if a tensor would get an invalid one.
    """
    tensors: dict[str, Tensor] = {}
    for stored_name, tensor in checkpoint.tensors.items():
        name = strip_prefix(stored_name, prefixes)
        if name in tensors:
            raise CheckpointError(
                f"{tensors[name].name[:200]!r} and {stored_name[:200]!r} in {checkpoint.path} would both be named "
                f"{name[:200]!r}.",
                hint="Strip a prefix from only one of them (--strip-prefix).",
            )
        if name != stored_name and name in INVALID_NAMES:
            raise CheckpointError(
                f"{stored_name[:200]!r} in {checkpoint.path} would get the invalid name {name!r}.",
                hint="Strip a shorter prefix (--strip-prefix).",
            )
        tensors[name] = tensor
    return TensorTable(checkpoint, tensors)


def suggest_prefixes(names: Collection[str], other_names: Collection[str], stripped: Collection[str]) -> list[str]:
    """Return the prefixes to strip so that two checkpoints match, or an empty list if there are no obvious ones.

    Args:
        names: The stored tensor names of one checkpoint. `other_names` are those of the other.
        stripped: The prefixes that the merge strips already. A suggestion includes them.
    """

    def count_matches(prefixes: Collection[str]) -> int:
        ours = {strip_prefix(name, prefixes) for name in names}
        theirs = {strip_prefix(name, prefixes) for name in other_names}
        has_collision = len(ours) < len(names) or len(theirs) < len(other_names)
        return 0 if has_collision else len(ours & theirs)

    # If most names match already, the others are probably different layers. For example, stripping `classifier.` and
    # `score.` would make two unrelated heads match.
    half = min(len(names), len(other_names)) / 2
    if count_matches(stripped) >= half:
        return []

    # Each checkpoint may have a prefix of its own, so try every pair. Shorter prefixes come first, and win a tie.
    pairs = product(_list_frequent_prefixes(names), _list_frequent_prefixes(other_names))
    candidates = [{*stripped, *pair} - {""} for pair in pairs]
    candidates.sort(key=lambda prefixes: sum(map(len, prefixes)))
    best = max(candidates, key=count_matches)
    return sorted(best) if count_matches(best) > half else []


def _list_frequent_prefixes(names: Iterable[str]) -> list[str]:
    """Return the empty prefix, followed by the dotted prefixes that the most names start with."""
    counts: Counter[str] = Counter()
    for name in names:
        prefix = ""
        for part in name.split(".", MAX_PREFIX_PARTS)[:-1]:
            prefix += part + "."
            counts[prefix] += 1
    return ["", *(prefix for prefix, _ in counts.most_common(NUM_CANDIDATE_PREFIXES))]
