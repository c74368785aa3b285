"""Names of tensors across checkpoints: patterns, and prefixes that wrappers put before the names of one model.

torch's DataParallel writes `module.w`, torch.compile `_orig_mod.w`, a trainer nests the model under `state_dict`. Where
inputs differ by nothing but that, they are one model: all get the spelling of the plainest. The same model without its
head has no `bert.` before its names, and old files call a weight `gamma`: `met` brings those together.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import translate
from functools import reduce

from spikemesh.checkpoint.io.source import Checkpoint, Tensor

HARD = ("module.", "_orig_mod.", "state_dict.", "model_state_dict.", "model_state.")
"""Never part of a model's own names."""
SOFT = ("model.", "net.", "network.")
"""May be a trainer's, or the model's own."""
INSIDE = "_orig_mod."
"""A compiled part of a model has it in the middle of its names."""
MAX_WRAPPERS, MAX_PARTS = 4, 16
RENAMED = (
    (".LayerNorm.gamma", ".LayerNorm.weight"),
    (".LayerNorm.beta", ".LayerNorm.bias"),
    (".weight_g", ".parametrizations.weight.original0"),
    (".weight_v", ".parametrizations.weight.original1"),
)
"""Ends of names in old files, and what they are today: of BERT's first ones, and of torch's weight_norm before 2.0."""

HEADS = re.compile(
    r"(.*\.)?(lm_head|output|embed_out|output_layer|predictions|vocab_projector|(predictions|lm_head)\.decoder)\.weight"
)
EMBEDDINGS = re.compile(r"(.*\.)?(embed_tokens|wte|tok_embeddings|word_embeddings|embed_in|shared|embedding)\.weight")
"""Tensors with a row for every token: what comes out, and what goes in."""


def weight_of(name: str) -> str:
    """Of a bias the name of its weight; any other as it is."""
    return name.removesuffix(".bias") + ".weight" if name.endswith(".bias") else name


def matcher(patterns: Iterable[str]) -> re.Pattern[str]:
    """Matches the whole of a name if one of the patterns does; case counts."""
    return re.compile("|".join(map(translate, patterns)) or r"(?!)")


@dataclass(frozen=True)
class Respelling:
    """What was changed in the names of a checkpoint: `old` at their start became `new`."""

    old: str = ""
    new: str = ""
    ends: tuple[tuple[str, str], ...] = ()
    """Those of `RENAMED` that were found, and are what they are today."""

    def __bool__(self) -> bool:
        return self.old != self.new or bool(self.ends)


@dataclass(frozen=True)
class Table:
    """A checkpoint's tensors by the names that the merge knows them by."""

    checkpoint: Checkpoint
    tensors: dict[str, Tensor]
    respelling: Respelling = Respelling()


def as_they_are(checkpoint: Checkpoint) -> Table:
    return Table(checkpoint, dict(checkpoint.tensors))


def aligned(checkpoints: Sequence[Checkpoint]) -> list[Table]:
    """The inputs with the names of the one with the fewest wrappers, where that makes more of them meet."""
    names = [checkpoint.tensors.keys() for checkpoint in checkpoints]
    if all(other == names[0] for other in names[1:]):
        return [as_they_are(checkpoint) for checkpoint in checkpoints]
    plainest = min((c for c in checkpoints if c.tensors), key=_plainness, default=checkpoints[0])
    return [following(checkpoint, plainest.tensors.keys()) for checkpoint in checkpoints]


def following(checkpoint: Checkpoint, known: Collection[str], endings: Sequence[str] = ()) -> Table:
    """A checkpoint with names respelled as in `known`, if more of them are known then. `endings` follow a name."""
    table = as_they_are(checkpoint)
    stems = {name: _without(name, endings) for name in table.tensors}
    cores = {_core(name): name for name in known}
    met = [stem for stem in stems.values() if _core(stem) in cores]
    if not met or sum(stem in known for stem in stems.values()) >= len(met):
        return table
    old = _commonest(map(_wrappers, met))
    new = _commonest(_wrappers(cores[_core(stem)]) for stem in met)
    spelled = {name: _respelled(name, old, new, known) for name in table.tensors}
    better = sum(_without(name, endings) in known for name in spelled.values())
    if len(set(spelled.values())) < len(spelled) or better <= sum(stem in known for stem in stems.values()):
        return table
    tensors = {spelled[name]: tensor for name, tensor in table.tensors.items()}
    return Table(checkpoint, tensors, Respelling(old, new) if old != new else Respelling(INSIDE, ""))


def unwrapped(tables: Sequence[Table], like: Sequence[Table]) -> list[Table]:
    """The tables, where wrappers still keep a part of them apart, with its shortest names in some of them, `like`.

    A trainer's file has several parts, each with wrappers of its own: `model.module.w`, `ema.w`, `optimizer.…`.
    """
    if all(table.tensors.keys() == like[0].tensors.keys() for table in tables):
        return [*tables]
    names = sorted({name for table in like for name in table.tensors}, key=lambda name: (-len(name), name))
    twice = {bare for table in tables for bare, num in Counter(map(_bare, table.tensors)).items() if num > 1}
    shortest = {bare: name for name in names if (bare := _bare(name)) not in twice}
    spelled = [{name: _shortened(name, shortest) for name in table.tensors} for table in tables]
    changes = [Counter(_starts(*pair) for pair in one.items() if pair[0] != pair[1]) for one in spelled]
    wishes: dict[str, set[str]] = {}  # what only some have goes with its part, if it does so in all of them
    for one, changed in zip(spelled, changes, strict=True):
        parts = [part for part, _ in changed.most_common(MAX_PARTS) if part[0]]
        for name, other in one.items():
            along = (new + name.removeprefix(old) for old, new in parts if name == other and name.startswith(old))
            wishes.setdefault(other, set()).add(next(along, other))
    agreed = {name: wished.pop() if len(wished) == 1 else name for name, wished in wishes.items()}

    def respelled(table: Table, one: Mapping[str, str], changed: Counter[tuple[str, str]]) -> Table:
        tensors = {agreed[one[name]]: tensor for name, tensor in table.tensors.items()}
        if not changed or len(tensors) < len(one):
            return table
        return Table(table.checkpoint, tensors, table.respelling or Respelling(*changed.most_common(1)[0][0]))

    return [*map(respelled, tables, spelled, changes)]


def _shortened(name: str, shortest: Mapping[str, str]) -> str:
    """`net.w` and `w` stay two: that is a part of the model's own, where other names meet without it."""
    other = shortest.get(_bare(name), name)
    return name if "".join(_starts(name, other)) in SOFT else other


def _bare(name: str) -> str:
    return _core(name).replace(".module.", ".")


def _starts(one: str, other: str) -> tuple[str, str]:
    """Two names without the steps that both end in."""
    mine, theirs = one.split("."), other.split(".")
    while mine and theirs and mine[-1] == theirs[-1]:
        del mine[-1], theirs[-1]
    return ".".join([*mine, ""]), ".".join([*theirs, ""])


def met(tables: Sequence[Table], *, disjoint: bool = False) -> list[Table]:
    """The tables with names under which more of them meet: of a model with its head, then of today.

    `disjoint` ones are put side by side, so none becomes a part of another.
    """
    if all(table.tensors.keys() == tables[0].tensors.keys() for table in tables[1:]):
        return [*tables]
    tables = tables if disjoint else _within_one(tables)
    known = {name for table in tables for name in table.tensors}
    return [_renewed(table, known) for table in tables]


def _within_one(tables: Sequence[Table]) -> Sequence[Table]:
    """All in the names of one that contains others under a prefix, the largest of those; the same in any order."""
    kinds = sorted({frozenset(table.tensors) for table in tables}, key=lambda names: (-len(names), sorted(names)))
    for whole in kinds:
        prefixes = {part: _prefix_in(whole, part) for part in kinds}
        if any(prefixes.values()):
            return [_put_before(table, prefixes[frozenset(table.tensors)]) for table in tables]
    return tables


def _prefix_in(whole: frozenset[str], part: frozenset[str]) -> str:
    """What `whole` puts before most names of `part`; nothing if that is not so, or most meet without."""
    if 2 * len(whole & part) > len(part):
        return ""
    found: Counter[str] = Counter()
    for name in whole:
        prefix = ""
        for step in name.split(".", MAX_WRAPPERS)[:-1]:
            prefix += step + "."
            found[prefix] += name[len(prefix) :] in part
    (prefix, count), *others = [*found.most_common(2), ("", 0)]
    return prefix if 2 * count > len(part) and count > others[0][1] else ""


def _put_before(table: Table, prefix: str) -> Table:
    if not prefix:
        return table
    tensors = {prefix + name: tensor for name, tensor in table.tensors.items()}
    return replace(table, tensors=tensors, respelling=replace(table.respelling, new=prefix + table.respelling.new))


def _renewed(table: Table, known: Collection[str]) -> Table:
    """With the ends of names that are in use today, all where one of them is `known`."""

    def renewed(name: str, end: tuple[str, str]) -> str:
        return name.removesuffix(end[0]) + end[1] if name.endswith(end[0]) else name

    ends = tuple(end for end in RENAMED if any(renewed(n, end) in known for n in table.tensors if n.endswith(end[0])))
    tensors = {reduce(renewed, ends, name): tensor for name, tensor in table.tensors.items()}
    if not ends or len(tensors) < len(table.tensors):
        return table
    return replace(table, tensors=tensors, respelling=replace(table.respelling, ends=ends))


def guess_prefix(one: Iterable[str], other: Iterable[str]) -> str | None:
    """What stands before the names of `one` or `other` and not before those of the other, if anything does."""
    mine, theirs = sorted(one), sorted(other)
    for longer, shorter in ((mine, theirs), (theirs, mine)):
        ends = {name.rpartition(".")[2]: name for name in shorter}
        for name in longer:
            tail = ends.get(name.rpartition(".")[2])
            if tail is not None and tail != name and name.endswith("." + tail):
                return name.removesuffix(tail)
    return None


def _plainness(checkpoint: Checkpoint) -> tuple[int, int, int, list[str]]:
    """Smallest for the checkpoint whose spelling counts; nothing here depends on the order of the inputs."""
    prefix = _commonest(map(_wrappers, checkpoint.tensors))
    containers = tuple(container for container in checkpoint.containers if container in SOFT)
    wrapped = sum(
        any(wrapper in _wrappers(name) for wrapper in HARD) or INSIDE in name or name.startswith(containers)
        for name in checkpoint.tensors
    )
    return wrapped > 0, -len(checkpoint.tensors), len(prefix), sorted(checkpoint.tensors)


def _commonest(prefixes: Iterable[str]) -> str:
    counts = Counter(prefixes)
    return min(counts, key=lambda prefix: (-counts[prefix], len(prefix), prefix))


def _wrappers(name: str) -> str:
    end = 0
    for _ in range(MAX_WRAPPERS):
        found = next((wrapper for wrapper in (*HARD, *SOFT) if name.startswith(wrapper, end)), "")
        end += len(found)
    return name[:end]


def _core(name: str) -> str:
    return name[len(_wrappers(name)) :].replace(INSIDE, "")


def _respelled(name: str, old: str, new: str, known: Collection[str]) -> str:
    if not name.startswith(old) or (not old and name in known):
        return name
    rest = name[len(old) :]
    whole, plain = new + rest, new + rest.replace(INSIDE, "")
    return whole if whole in known else plain


def _without(name: str, endings: Sequence[str]) -> str:
    return next((name.removesuffix(ending) for ending in endings if name.endswith(ending)), name)
