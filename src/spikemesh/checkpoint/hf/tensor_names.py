"""Rename tensors so that checkpoints of the same model use the same names.

Two checkpoints of one model can name the same tensor differently in three ways:

- A *wrapper* adds a prefix. `DataParallel` adds `module.`, `torch.compile` adds `_orig_mod.`, and trainers nest the
  model under keys such as `state_dict`. See `align_prefixes` and `strip_nested_wrappers`.
- A model with a task head puts a prefix such as `bert.` before the names of its backbone. See `unify_names`.
- Old files use legacy suffixes, such as `LayerNorm.gamma` for `LayerNorm.weight`. See `unify_names`.

The functions return *tables* (`TensorTable`), which hold a checkpoint's tensors under their new names.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import translate
from functools import reduce

from spikemesh.checkpoint.io.source import Checkpoint, Tensor

WRAPPER_PREFIXES = ("module.", "_orig_mod.", "state_dict.", "model_state_dict.", "model_state.")
"""Prefixes that always come from a wrapper, never from the model itself."""
AMBIGUOUS_PREFIXES = ("model.", "net.", "network.")
"""Prefixes that can come from a wrapper, but can also be the name of one of the model's own submodules."""
COMPILE_MARKER = "_orig_mod."
"""The prefix that `torch.compile` adds. It appears in the middle of a name if only a submodule was compiled."""
MAX_WRAPPERS, MAX_PARTS = 4, 16
"""`MAX_WRAPPERS` is the largest number of consecutive wrapper prefixes that are recognized in one name.

`MAX_PARTS` is the largest number of renaming rules that `strip_nested_wrappers` infers for one checkpoint. An example
of a rule is "replace the prefix `model.module.` with `model.`".
"""
LEGACY_SUFFIXES = (
    (".LayerNorm.gamma", ".LayerNorm.weight"),
    (".LayerNorm.beta", ".LayerNorm.bias"),
    (".weight_g", ".parametrizations.weight.original0"),
    (".weight_v", ".parametrizations.weight.original1"),
)
"""Pairs of (old suffix, current suffix), from early BERT checkpoints and from `weight_norm` before PyTorch 2.0."""

HEADS = re.compile(
    r"(.*\.)?(lm_head|output|embed_out|output_layer|predictions|vocab_projector|(predictions|lm_head)\.decoder)\.weight"
)
"""Names of LM heads, which have one row per token."""
EMBEDDINGS = re.compile(r"(.*\.)?(embed_tokens|wte|tok_embeddings|word_embeddings|embed_in|shared|embedding)\.weight")
"""Names of input embeddings, which have one row per token."""


def bias_to_weight_name(name: str) -> str:
    """Map `x.bias` to `x.weight`, and return any other name unchanged."""
    return name.removesuffix(".bias") + ".weight" if name.endswith(".bias") else name


def compile_patterns(patterns: Iterable[str]) -> re.Pattern[str]:
    """Compile shell-style patterns into one case-sensitive regular expression that matches whole names."""
    return re.compile("|".join(map(translate, patterns)) or r"(?!)")


@dataclass(frozen=True)
class Renaming:
    """How a checkpoint's tensors were renamed: the prefix `old` became `new`. Falsy if no name changed."""

    old: str = ""
    new: str = ""
    suffixes: tuple[tuple[str, str], ...] = ()
    """The pairs from `LEGACY_SUFFIXES` that were applied."""

    def __bool__(self) -> bool:
        return self.old != self.new or bool(self.suffixes)


@dataclass(frozen=True)
class TensorTable:
    """A checkpoint's tensors, keyed by the names that they have in the merge."""

    checkpoint: Checkpoint
    tensors: dict[str, Tensor]
    renaming: Renaming = Renaming()


def make_table(checkpoint: Checkpoint) -> TensorTable:
    """Return a table with the checkpoint's original names."""
    return TensorTable(checkpoint, dict(checkpoint.tensors))


def align_prefixes(checkpoints: Sequence[Checkpoint]) -> list[TensorTable]:
    """Rename the tensors of all checkpoints to use the wrapper prefix of one reference checkpoint.

    The reference is preferably a checkpoint without wrappers. A checkpoint is renamed only if that makes more of its
    names match those of the reference.
    """
    names = [checkpoint.tensors.keys() for checkpoint in checkpoints]
    if all(other == names[0] for other in names[1:]):
        return [make_table(checkpoint) for checkpoint in checkpoints]
    reference = min((c for c in checkpoints if c.tensors), key=_rank_as_reference, default=checkpoints[0])
    return [rename_to_match(checkpoint, reference.tensors.keys()) for checkpoint in checkpoints]


def rename_to_match(checkpoint: Checkpoint, known: Collection[str], suffixes: Sequence[str] = ()) -> TensorTable:
    """Replace a checkpoint's wrapper prefix if that makes more of the checkpoint's names match `known`.

    Args:
        checkpoint: The checkpoint to rename.
        known: The tensor names to match.
        suffixes: Suffixes to ignore when comparing names. With `_mask`, the name `w_mask` matches `w`.
    """
    table = make_table(checkpoint)
    stems = {name: _strip_suffix(name, suffixes) for name in table.tensors}
    known_by_bare_name = {_strip_wrappers(name): name for name in known}
    matching = [stem for stem in stems.values() if _strip_wrappers(stem) in known_by_bare_name]
    if not matching or sum(stem in known for stem in stems.values()) >= len(matching):
        return table
    old = _find_most_common(map(_get_wrapper_prefix, matching))
    new = _find_most_common(_get_wrapper_prefix(known_by_bare_name[_strip_wrappers(stem)]) for stem in matching)
    # A shared ending can belong to the model. If `model.model.w` becomes `model.w`, `model.head` becomes `head`.
    old, new = _strip_common_suffix(old, new) if old != new else (old, new)
    new_names = {name: _replace_prefix(name, old, new, known) for name in table.tensors}
    num_matches = sum(_strip_suffix(name, suffixes) in known for name in new_names.values())
    if len(set(new_names.values())) < len(new_names) or num_matches <= sum(stem in known for stem in stems.values()):
        return table
    tensors = {new_names[name]: tensor for name, tensor in table.tensors.items()}
    return TensorTable(checkpoint, tensors, Renaming(old, new) if old != new else Renaming(COMPILE_MARKER, ""))


def strip_nested_wrappers(tables: Sequence[TensorTable], references: Sequence[TensorTable]) -> list[TensorTable]:
    """Remove wrappers from the middle of names.

    A training checkpoint can hold several models, each with its own wrappers, so replacing one prefix per file is not
    always enough. For example, one file may contain `model.module.w` and `ema.w`, and another `model.w` and `ema.w`.

    Each tensor in `tables` gets the shortest name in `references` that differs from its own name only by wrappers. In
    the example, `model.module.w` becomes `model.w`.
    """
    if all(table.tensors.keys() == references[0].tensors.keys() for table in tables):
        return [*tables]
    names = sorted({name for table in references for name in table.tensors}, key=lambda name: (-len(name), name))
    counts = [Counter(map(_strip_all_wrappers, table.tensors)) for table in tables]
    ambiguous = {bare for counter in counts for bare, count in counter.items() if count > 1}
    shortest = {bare: name for name in names if (bare := _strip_all_wrappers(name)) not in ambiguous}
    name_maps = [{name: _shorten(name, shortest) for name in table.tensors} for table in tables]
    # For each table, count how often each (old prefix, new prefix) replacement occurs.
    all_replacements = [
        Counter(_strip_common_suffix(*pair) for pair in name_map.items() if pair[0] != pair[1])
        for name_map in name_maps
    ]
    # Extend each replacement to the table's other names. If `model.module.w` became `model.w`, then `model.module.b`
    # becomes `model.b`, even if no reference has that name. If two tables would give `model.module.b` different names,
    # it keeps its old name in all tables.
    proposals: dict[str, set[str]] = {}
    for name_map, replacements in zip(name_maps, all_replacements, strict=True):
        parts = [part for part, _ in replacements.most_common(MAX_PARTS) if part[0]]
        for name, other in name_map.items():
            candidates = (new + name.removeprefix(old) for old, new in parts if name == other and name.startswith(old))
            proposals.setdefault(other, set()).add(next(candidates, other))
    final_names = {
        name: candidates_by_table.pop() if len(candidates_by_table) == 1 else name
        for name, candidates_by_table in proposals.items()
    }

    def rename(table: TensorTable, name_map: Mapping[str, str], replacements: Counter[tuple[str, str]]) -> TensorTable:
        tensors = {final_names[name_map[name]]: tensor for name, tensor in table.tensors.items()}
        if not replacements or len(tensors) < len(name_map):
            return table
        return TensorTable(table.checkpoint, tensors, table.renaming or Renaming(*replacements.most_common(1)[0][0]))

    return [*map(rename, tables, name_maps, all_replacements)]


def _shorten(name: str, shortest: Mapping[str, str]) -> str:
    """Return the shortest known name that differs from `name` only by wrappers.

    `shortest` maps a name without its wrappers to the shortest known form of that name. If the only difference is one
    of the `AMBIGUOUS_PREFIXES`, return `name` unchanged: in `net.w`, `net` may be a real submodule.
    """
    other = shortest.get(_strip_all_wrappers(name), name)
    return name if "".join(_strip_common_suffix(name, other)) in AMBIGUOUS_PREFIXES else other


def _strip_all_wrappers(name: str) -> str:
    """Like `_strip_wrappers`, but also remove `module` components from the middle of the name."""
    return _strip_wrappers(name).replace(".module.", ".")


def _strip_common_suffix(one: str, other: str) -> tuple[str, str]:
    """Drop the trailing components that two names share: `a.x.w` and `b.x.w` give `a.` and `b.`."""
    left = one.split(".")
    right = other.split(".")
    while left and right and left[-1] == right[-1]:
        del left[-1], right[-1]
    return ".".join([*left, ""]), ".".join([*right, ""])


def unify_names(tables: Sequence[TensorTable], *, disjoint: bool = False) -> list[TensorTable]:
    """Add missing backbone prefixes and update legacy suffixes, so that more names match across the tables.

    Args:
        tables: The tables of all inputs.
        disjoint: Whether the inputs are meant to hold different parts of a model. If so, no backbone prefix is added,
            because the tensor names of such inputs are not supposed to match.
    """
    if all(table.tensors.keys() == tables[0].tensors.keys() for table in tables[1:]):
        return [*tables]
    tables = tables if disjoint else _add_backbone_prefix(tables)
    known = {name for table in tables for name in table.tensors}
    return [_update_legacy_suffixes(table, known) for table in tables]


def _add_backbone_prefix(tables: Sequence[TensorTable]) -> Sequence[TensorTable]:
    """If one table holds a complete model (`bert.w`) and others only its backbone (`w`), add the missing prefix.

    Each table is tried as the complete model, starting with the largest, so the input order does not affect the result.
    """
    name_sets = sorted({frozenset(table.tensors) for table in tables}, key=lambda names: (-len(names), sorted(names)))
    for whole in name_sets:
        prefixes = {part: _find_backbone_prefix(whole, part) for part in name_sets}
        if any(prefixes.values()):
            return [_add_prefix(table, prefixes[frozenset(table.tensors)]) for table in tables]
    return tables


def _find_backbone_prefix(whole: frozenset[str], part: frozenset[str]) -> str:
    """Return the prefix that turns most of the names in `part` into names in `whole`.

    Return "" if most names match without a prefix, or if no single prefix is best.
    """
    if 2 * len(whole & part) > len(part):
        return ""
    counts: Counter[str] = Counter()
    for name in whole:
        prefix = ""
        for component in name.split(".", MAX_WRAPPERS)[:-1]:
            prefix += component + "."
            counts[prefix] += name[len(prefix) :] in part
    (prefix, count), *others = [*counts.most_common(2), ("", 0)]
    return prefix if 2 * count > len(part) and count > others[0][1] else ""


def _add_prefix(table: TensorTable, prefix: str) -> TensorTable:
    if not prefix:
        return table
    tensors = {prefix + name: tensor for name, tensor in table.tensors.items()}
    return replace(table, tensors=tensors, renaming=replace(table.renaming, new=prefix + table.renaming.new))


def _update_legacy_suffixes(table: TensorTable, known: Collection[str]) -> TensorTable:
    """Replace a legacy suffix throughout the table if at least one of the resulting names is in `known`."""

    def rename(name: str, pair: tuple[str, str]) -> str:
        return name.removesuffix(pair[0]) + pair[1] if name.endswith(pair[0]) else name

    pairs = tuple(
        pair for pair in LEGACY_SUFFIXES if any(rename(n, pair) in known for n in table.tensors if n.endswith(pair[0]))
    )
    tensors = {reduce(rename, pairs, name): tensor for name, tensor in table.tensors.items()}
    if not pairs or len(tensors) < len(table.tensors):
        return table
    return replace(table, tensors=tensors, renaming=replace(table.renaming, suffixes=pairs))


def guess_prefix(one: Iterable[str], other: Iterable[str]) -> str | None:
    """Return a prefix that one set of names has and the other lacks, or None. This is a hint for error messages."""
    left = sorted(one)
    right = sorted(other)
    for longer, shorter in ((left, right), (right, left)):
        by_last_component = {name.rpartition(".")[2]: name for name in shorter}
        for name in longer:
            tail = by_last_component.get(name.rpartition(".")[2])
            if tail is not None and tail != name and name.endswith("." + tail):
                return name.removesuffix(tail)
    return None


def _rank_as_reference(checkpoint: Checkpoint) -> tuple[int, int, int, list[str]]:
    """Return a sort key that is smallest for the checkpoint whose names the others should adopt."""
    prefix = _find_most_common(map(_get_wrapper_prefix, checkpoint.tensors))
    containers = tuple(container for container in checkpoint.containers if container in AMBIGUOUS_PREFIXES)
    num_wrapped = sum(
        any(wrapper in _get_wrapper_prefix(name) for wrapper in WRAPPER_PREFIXES)
        or COMPILE_MARKER in name
        or name.startswith(containers)
        for name in checkpoint.tensors
    )
    return num_wrapped > 0, -len(checkpoint.tensors), len(prefix), sorted(checkpoint.tensors)


def _find_most_common(prefixes: Iterable[str]) -> str:
    counts = Counter(prefixes)
    return min(counts, key=lambda prefix: (-counts[prefix], len(prefix), prefix))


def _get_wrapper_prefix(name: str) -> str:
    """Return the leading wrapper prefixes of `name`, such as `state_dict.module.`."""
    end = 0
    for _ in range(MAX_WRAPPERS):
        end += next((len(p) for p in (*WRAPPER_PREFIXES, *AMBIGUOUS_PREFIXES) if name.startswith(p, end)), 0)
    return name[:end]


def _strip_wrappers(name: str) -> str:
    return name[len(_get_wrapper_prefix(name)) :].replace(COMPILE_MARKER, "")


def _replace_prefix(name: str, old: str, new: str, known: Collection[str]) -> str:
    """Replace the prefix `old` with `new`. Also drop `COMPILE_MARKER`, unless the name in `known` contains it."""
    if not name.startswith(old) or (not old and name in known):
        return name
    rest = name[len(old) :]
    whole = new + rest
    plain = new + rest.replace(COMPILE_MARKER, "")
    return whole if whole in known else plain


def _strip_suffix(name: str, suffixes: Sequence[str]) -> str:
    return next((name.removesuffix(suffix) for suffix in suffixes if name.endswith(suffix)), name)
