"""Open the LoRA adapters and the base model of a merge.

A merged file stores a *recipe*, which names the base and the adapters by the hashes of their tensors (their *content
hashes*) and gives each adapter's merge weight. The *file index* is a local cache that maps content hashes to the paths
where this machine last read the files. A *residual file* is an optional second output of a merge. With it, the base and
the adapters can be restored from the merged model.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path

from spikemesh.checkpoint.full.weights import Weight
from spikemesh.checkpoint.io.hashing import hash_sample
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.job import JobContext, PathLike
from spikemesh.checkpoint.lora.adapter import Adapter, is_adapter, open_adapter
from spikemesh.checkpoint.lora.factors import WeightedAdapters
from spikemesh.checkpoint.lora.recipe import AdapterRecipe, AdapterSource, parse_weights, to_common_divisor
from spikemesh.errors import CheckpointError, InvalidData


@dataclass(frozen=True, kw_only=True)
class AdapterSet:
    """Opened adapters and their recipe entries. Both are sorted by hash, so the input order does not matter."""

    sources: Sequence[AdapterSource]
    adapters: Sequence[Adapter]
    copies: Mapping[str, str] = field(default_factory=dict)
    """Maps the path of each duplicate adapter to the path of the one that is used."""

    @property
    def weights(self) -> dict[str, Fraction]:
        """The weight of each adapter, by path."""
        return {str(adapter.path): source.weight for source, adapter in zip(self.sources, self.adapters, strict=True)}

    @property
    def weighted(self) -> WeightedAdapters:
        integers, divisor = to_common_divisor([source.weight for source in self.sources])
        return WeightedAdapters(adapters=self.adapters, integers=integers, divisor=divisor)

    def require_unchanged(self) -> None:
        """Raise `InvalidData` if an adapter was modified after it was opened, which would invalidate its hash."""
        for adapter in self.adapters:
            if not all(file.is_unchanged for file in adapter.checkpoint.files):
                raise InvalidData(f"{adapter.path} changed while it was being read. Try again.")


def load_adapter(context: JobContext, path: Path) -> tuple[Adapter, AdapterSource]:
    """Open and hash one adapter. Return it with a recipe entry of weight 1."""
    if not is_adapter(path):
        problem = "is not an adapter" if path.exists() else "does not exist"
        raise CheckpointError(f"{path} {problem}. Expected a folder that contains adapter_config.json.")
    adapter = open_adapter(path, context)
    # To save time, a dry run hashes only a small sample of each adapter. It does so even if the full hash is cached.
    # If it used cached hashes, two identical adapters would get different hashes when only one of them was cached.
    digest = hash_sample(adapter.checkpoint).hex() if context.dry_run else context.compute_hash(adapter.checkpoint)
    return adapter, AdapterSource(digest, adapter.config_hash)


def load_adapters(
    context: JobContext, paths: Sequence[PathLike], weights: Sequence[Weight] | None, method: str
) -> AdapterSet:
    """Open the adapters of a new merge.

    If `weights` is given, the weights of duplicate adapters add up. If it is None, duplicates count once. With the
    method "mean", each resulting weight is divided by the sum of all weights.
    """
    sources: dict[tuple[str, str], AdapterSource] = {}
    adapters: dict[tuple[str, str], Adapter] = {}
    copies: dict[str, str] = {}
    for path, weight in zip(map(Path, paths), parse_weights(weights, len(paths)), strict=True):
        adapter, source = load_adapter(context, path)
        existing = sources.get(source.key)
        total = weight + existing.weight if existing is not None and weights is not None else weight
        sources[source.key] = replace(source, weight=total)
        if existing is not None:
            copies[str(path)] = str(adapters[source.key].path)
        adapters.setdefault(source.key, adapter)
    nonzero = sorted(source for source in sources.values() if source.weight != 0)
    if not nonzero:
        raise ValueError("there is nothing to merge: the weights of duplicate adapters add up to 0")
    if method == "mean":
        if (weight_sum := sum(source.weight for source in nonzero)) == 0:
            raise ValueError("the method mean needs weights whose sum is not 0")
        nonzero = [replace(source, weight=source.weight / weight_sum) for source in nonzero]
    return AdapterSet(sources=nonzero, adapters=[adapters[source.key] for source in nonzero], copies=copies)


def find_base(context: JobContext, recipe: AdapterRecipe, base_path: Path | None) -> Checkpoint:
    """Open the base of a recipe from `base_path`, or else from its last known path."""
    path = base_path or context.file_index.find(recipe.base)
    if path is None:
        raise CheckpointError(
            f"cannot find the base (content hash {recipe.base}) at its last known path. Pass it with --base. To "
            "unmerge, you can instead pass the residual file of the merge with --residual."
        )
    base = context.open(path)
    if base_path is not None and context.compute_hash(base) != recipe.base:
        raise CheckpointError(f"{base_path} is not the base of this merge: expected content hash {recipe.base}.")
    return base


def find_adapters(context: JobContext, sources: Collection[AdapterSource], paths: Sequence[Path] = ()) -> AdapterSet:
    """Open the adapters of a recipe from `paths`, or else from their last known paths."""
    provided = {}
    for path in paths:
        adapter, source = load_adapter(context, path)
        if source.key not in {expected.key for expected in sources}:
            raise CheckpointError(f"{path} is not a source of this merge, or its adapter_config.json has changed.")
        provided[source.key] = adapter
    adapters = [provided.get(source.key) or _open_indexed(context, source) for source in sorted(sources)]
    return AdapterSet(sources=sorted(sources), adapters=adapters)


def _open_indexed(context: JobContext, source: AdapterSource) -> Adapter:
    path = context.file_index.find(source.content_hash)
    if path is None:
        raise CheckpointError(
            f"cannot find an adapter (content hash {source.content_hash}) at its last known path. Pass its path. To "
            "unmerge, you can instead pass the residual file of the merge with --residual."
        )
    adapter = open_adapter(path, context)
    if adapter.config_hash != source.config_hash:
        raise InvalidData(f"the adapter_config.json of {path} has changed since the merge. Restore the original.")
    return adapter
