"""Whose configuration and tokenizer a result takes along: those that know all of its layers, and its tokens."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from fractions import Fraction
from pathlib import Path

from spikemesh.checkpoint.full.plan import BASE_NUMBER
from spikemesh.checkpoint.full.sources import Gathered, OpenLeaf
from spikemesh.checkpoint.hf.auxiliary_files import Carried, Companions, beside, choose, survey
from spikemesh.checkpoint.hf.model_config import has_labels
from spikemesh.checkpoint.hf.vocab_alignment import Matching
from spikemesh.checkpoint.hf.vocabulary import read_vocabulary
from spikemesh.checkpoint.io.destination import is_file_name
from spikemesh.errors import CheckpointError
from spikemesh.files.hub import located


def companions_of(gathered: Gathered, out: Path | None, companions_from: Path | None) -> Carried:
    """What the result takes along, and what stays behind; without `out` it is a folder."""
    companions_from = None if companions_from is None else located(companions_from)
    candidates = _beside(gathered.leaves)
    base, matching = gathered.ingredients.base, gathered.settings.matching
    of_base = None if base is None else beside(base)
    first = choose(_beside(_fitting(gathered))).source or of_base
    if companions_from is not None and not companions_from.is_dir():
        raise CheckpointError(
            f"{companions_from} is not a folder. Name the one that configuration and tokenizer come from."
        )
    if matching is not None and not (out is not None and is_file_name(out)):
        first = _of_reference(gathered, matching, companions_from)
    elif companions_from is not None:
        first = survey(companions_from)
    if companions_from is not None and (first is None or not first.files):
        raise CheckpointError(f"{companions_from} has no configuration to take along. Name the folder of a model.")
    return choose(candidates, first=first, base=of_base, one_file=out is not None and is_file_name(out))


def _beside(leaves: Iterable[OpenLeaf]) -> list[tuple[Fraction, Companions]]:
    copies = [(leaf.weight, copy) for leaf in leaves for copy in (leaf.checkpoint, *leaf.others)]
    return [(weight, seen) for weight, copy in copies if (seen := beside(copy)) is not None]


def _fitting(gathered: Gathered) -> list[OpenLeaf]:
    """Inputs whose configurations know all layers of the result. None if that is the base.

    First those that bring a head of their own and say what its classes are, then any that bring what the base has not;
    without a base, those with the most layers.
    """
    base = gathered.plan.base
    known = set.intersection(*(set(table.tensors) for table in gathered.plan.inputs)) if base is None else base.tensors
    layers, own = Counter[int](), set[int]()
    for tensor in gathered.plan.tensors:
        numbers = [number for number, _ in tensor.sources if tensor.element.kind == "float" and number != BASE_NUMBER]
        layers.update(numbers)
        own.update(numbers if tensor.name not in known else ())
    leaves = dict(enumerate(gathered.leaves))
    labelled = [leaves[i] for i in sorted(own) if any(has_labels(seen.files) for _, seen in _beside([leaves[i]]))]
    most = max(layers.values(), default=0)
    return labelled or [leaf for i, leaf in leaves.items() if (i in own if base is not None else layers[i] == most)]


def _of_reference(gathered: Gathered, matching: Matching, named: Path | None) -> Companions | None:
    """What stands beside the tokenizer that the result's rows are of; `CheckpointError` if another one was `named`."""
    if named is not None:
        vocabulary = read_vocabulary(named)
        if vocabulary is None or not vocabulary.is_like(matching.reference):
            raise CheckpointError(f"{named} has not the tokens of {matching.reference.path}, which the result has.")
        return survey(named)
    ingredients, pairs = gathered.ingredients, zip(gathered.leaves, matching.inputs, strict=True)
    own = [(leaf.weight, v.path.parent) for leaf, v in pairs if v.digest == matching.reference.digest]
    folders = [(Fraction(1), matching.reference.path.parent)] if matching.reference is matching.base else own
    files = [file.path for c in (*ingredients.inputs, *ingredients.beside) for file in c.files]
    merged = {folder: [path.name for path in files if path.parent == folder] for _, folder in folders}
    found = choose([(weight, survey(folder, merged[folder])) for weight, folder in folders]).source
    if found is None:
        raise CheckpointError(
            f"nothing beside {matching.reference.path} says that it is a model's, so that a folder could take its "
            "tokenizer along. Put its config.json there, or name the folder of one with --companions-from."
        )
    return found
