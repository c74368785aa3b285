"""Stack LoRA adapters: combine them into one adapter by concatenating their factors along the rank dimension.

For each module, an adapter contributes `weight * scale * B @ A`. A and B are its *factors*, `weight` is the user's
merge weight, and `scale` is normally `lora_alpha / rank`. The product `weight * scale` is the adapter's *coefficient*.
Concatenating the factors adds the products: [B1 B2] @ [A1; A2] = B1 @ A1 + B2 @ A2.

The new adapter can have only one scale per module, but the coefficients may differ. To compensate, each B is multiplied
by `coefficient / new scale`. Stacking fails if that multiplication would round any element of B. For example,
multiplying by 0.5 is exact, but multiplying by 1/3 is not.

*Fully trained* tensors (PEFT's `modules_to_save`) are copied unchanged. *Auxiliary files* are the other files in an
adapter's folder, such as a tokenizer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cached_property, partial
from math import lcm, nextafter
from pathlib import Path

import msgspec
import numpy as np

from spikemesh.checkpoint.full.weights import Weight
from spikemesh.checkpoint.hf.auxiliary_files import AuxSelection, select_aux_files
from spikemesh.checkpoint.io.destination import check_destination, require_inputs_kept
from spikemesh.checkpoint.io.hashing import CHECKSUM, TreeHash
from spikemesh.checkpoint.io.source import Tensor, TensorInfo
from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.checkpoint.io.writer import CheckpointWriter
from spikemesh.checkpoint.job import JobContext, OutputSpec, PathLike, Preview, Sink
from spikemesh.checkpoint.lora.adapter import PEFT_PREFIX, WEIGHT_NAMES, Adapter, FactorPair, read_matrix
from spikemesh.checkpoint.lora.checks import check_adapters
from spikemesh.checkpoint.lora.config import CONFIG_NAME
from spikemesh.checkpoint.lora.inputs import AdapterSet, load_adapters
from spikemesh.checkpoint.lora.recipe import StackRecipe, validate_options
from spikemesh.checkpoint.recipe import CHECKSUM_KEY, STACK_KEY
from spikemesh.errors import CheckpointError
from spikemesh.files.capacity import check_space
from spikemesh.kernels import ALL_DTYPES, FloatArray
from spikemesh.progress import SILENT, Progress

BASE_LAYER_SUFFIX = ".base_layer.weight"
"""The suffix under which PEFT saves an unchanged copy of a base embedding."""
MODULE_FILTER_KEYS = ("exclude_modules", "layers_to_transform", "layers_pattern")
"""Config keys that restrict an adapter to some modules.

The new adapter's config is copied from one of the inputs. These keys are cleared in the copy, because they could
disable modules that the other inputs change but this input does not.
"""


@dataclass(frozen=True, kw_only=True)
class StackReport:
    """The result of `stack_adapters`."""

    out: Path
    recipe: StackRecipe
    adapters: Mapping[str, Fraction]
    """The merge weight of each input adapter, by path."""
    copies: Mapping[str, str]
    """Maps the path of each duplicate adapter to the path of the one that was used."""
    aux_files: AuxSelection
    """Which auxiliary files were copied from an input adapter, and which were skipped."""
    rank: int
    """The largest rank of any module."""
    num_modules: int


@dataclass(frozen=True, kw_only=True)
class StackedModule:
    """The concatenated factors of one module, A [rank, in] and B [out, rank], and their common scale."""

    a: FloatArray
    b: FloatArray
    scale: float
    alpha: float
    """The `lora_alpha` for which `alpha / rank` is exactly `scale`."""
    kind: str

    @property
    def rank(self) -> int:
        return int(self.a.shape[0])


@dataclass(frozen=True)
class Term:
    """One adapter's contribution to a module: `coefficient * B @ A`, where the coefficient is weight * scale."""

    adapter: Adapter
    pair: FactorPair
    coefficient: Fraction


def stack_adapters(
    inputs: Sequence[PathLike],
    *,
    out: PathLike,
    weights: Sequence[Weight] | None = None,
    method: str = "sum",
    force: bool = False,
    progress: Progress = SILENT,
) -> StackReport:
    """Combine the `inputs` into one adapter that is exactly their weighted sum, and write it to the folder `out`.

    Auxiliary files are copied from the adapter with the largest weight. If stacking fails, `out` is left unchanged. The
    arguments have the same meaning as in `merge_adapters`.

    Raises:
        CheckpointError: If the sum cannot be represented exactly. Also raised if a fully trained tensor occurs in
            several adapters, or in an adapter whose weight is not 1.
    """
    check_destination(Path(out), force=force)
    with JobContext(progress) as context:
        return open_stack_job(context, inputs, weights, method).write(OutputSpec(out=Path(out), force=force))


def open_stack_job(
    context: JobContext, inputs: Sequence[PathLike], weights: Sequence[Weight] | None, method: str
) -> StackJob:
    """Open the adapters and check that they can be stacked."""
    validate_options(method)
    adapter_set = load_adapters(context, inputs, weights, method)
    check_adapters(adapter_set, None, has_weights=weights is not None)
    return StackJob(context, adapter_set)


@dataclass(frozen=True)
class StackJob:
    """A set of open and checked adapters that are ready to be stacked. It implements the `Job` protocol."""

    context: JobContext
    adapter_set: AdapterSet

    @cached_property
    def modules(self) -> dict[str, StackedModule]:
        """The concatenated factors, by the name of the tensor that they change."""
        return {target: _stack_module(target, terms) for target, terms in collect_terms(self.adapter_set).items()}

    @property
    def outputs(self) -> list[TensorInfo]:
        tensors = (info for info, _ in iter_tensors(self.modules, self.adapter_set))
        return sorted(tensors, key=lambda info: (-info.dtype.size_bytes, info.name))

    @property
    def _recipe(self) -> StackRecipe:
        return StackRecipe(sources=frozenset(self.adapter_set.sources))

    def preview(self, spec: OutputSpec) -> Preview:
        _require_folder(spec.out)
        terms_by_module = collect_terms(self.adapter_set)
        return Preview(
            kind="stack",
            method=StackRecipe.method,
            weights=dict(sorted(self.adapter_set.weights.items())),
            copies=self.adapter_set.copies,
            aux_files=choose_stack_aux_files(self.adapter_set),
            rank=max((sum(term.pair.rank for term in terms) for terms in terms_by_module.values()), default=0),
            num_modules=len(terms_by_module),
        )

    def recompute(self, sink: Sink) -> Mapping[str, str]:
        return self._run(sink, "verifying")

    def write(self, spec: OutputSpec) -> StackReport:
        _require_folder(spec.out)
        require_inputs_kept(spec.out, [adapter.checkpoint for adapter in self.adapter_set.adapters])
        outputs, aux_files = self.outputs, choose_stack_aux_files(self.adapter_set)
        config = msgspec.json.encode(_build_config(self.modules, self.adapter_set, aux_files))
        check_space(spec.out.parent, sum(info.size_bytes for info in outputs) + aux_files.size_bytes)
        metadata, stem = self._build_metadata("0" * 32), Path(WEIGHT_NAMES[0]).stem
        writer = CheckpointWriter(spec.out, outputs, metadata, stem=stem, aux_files=aux_files.files, force=spec.force)
        try:
            writer.finish(self._run(writer, "writing an adapter"), {CONFIG_NAME: msgspec.json.format(config, indent=2)})
        finally:
            writer.discard()
        for source, adapter in zip(self.adapter_set.sources, self.adapter_set.adapters, strict=True):
            self.context.file_index.record(adapter.checkpoint, source.content_hash)
        return StackReport(
            out=spec.out,
            recipe=self._recipe,
            adapters=self.adapter_set.weights,
            copies=self.adapter_set.copies,
            aux_files=aux_files,
            rank=max((module.rank for module in self.modules.values()), default=0),
            num_modules=len(self.modules),
        )

    def _run(self, sink: Sink, label: str) -> dict[str, str]:
        """Send every output tensor to `sink` and return the output's metadata."""
        tensors = list(iter_tensors(self.modules, self.adapter_set))
        checksum = TreeHash({info.name: info for info, _ in tensors}, CHECKSUM)
        self.context.progress.begin(label, sum(info.size_bytes for info, _ in tensors))
        for info, read in tensors:
            data = read()
            checksum.add(info.name, 0, data)
            sink.write(info.name, 0, data)
            self.context.progress.advance(info.size_bytes)
        self.adapter_set.require_unchanged()
        return self._build_metadata(checksum.hexdigest())

    def _build_metadata(self, checksum: str) -> dict[str, str]:
        return {"format": "pt", STACK_KEY: self._recipe.to_metadata(), CHECKSUM_KEY: checksum}


def _require_folder(out: Path) -> None:
    if out.suffix == ".safetensors":
        raise ValueError(f"an adapter is a folder, so the output {out} must not end in .safetensors")


def collect_terms(adapter_set: AdapterSet) -> dict[str, list[Term]]:
    """Group the adapters' factor pairs by target tensor. Raise `CheckpointError` if they cannot be stacked."""
    terms: dict[str, list[Term]] = {}
    for source, adapter in zip(adapter_set.sources, adapter_set.adapters, strict=True):
        for target, pair in adapter.pairs.items():
            terms.setdefault(target, []).append(Term(adapter, pair, source.weight * Fraction(pair.scale)))
    flags = {adapter.config.fan_in_fan_out for adapter in adapter_set.adapters}
    if len(flags) > 1:
        raise CheckpointError("the adapters disagree on fan_in_fan_out, so they belong to different models.")
    for target, module_terms in terms.items():
        shapes = {(term.pair.kind, term.pair.a.shape[1], term.pair.b.shape[0]) for term in module_terms}
        if len(shapes) > 1:
            raise CheckpointError(
                f"the adapters have different shapes for {target[:200]!r}, so they belong to different models."
            )
    collect_fully_trained(adapter_set)  # called only for its checks
    return dict(sorted(terms.items()))


def _stack_module(target: str, terms: Sequence[Term]) -> StackedModule:
    """Concatenate the factors of one module. Raise `CheckpointError` if the result would not be exact."""
    a = [read_matrix(term.pair.a, term.adapter.path) for term in terms]
    b = [read_matrix(term.pair.b, term.adapter.path) for term in terms]
    rank = sum(term.pair.rank for term in terms)
    scale, alpha = _find_common_scale([term.coefficient for term in terms if term.coefficient] or [Fraction(1)], rank)
    factors = [term.coefficient / Fraction(scale) for term in terms]
    scaled = list(map(_multiply_exactly, b, factors))
    exact = [matrix for matrix in scaled if matrix is not None]
    if len(exact) < len(scaled):
        coefficients = " and ".join(f"{float(term.coefficient):.6g}" for term in terms)
        raise CheckpointError(
            f"the factors of {target[:200]!r} have the coefficients {coefficients} (weight * alpha / rank), which "
            "one adapter cannot represent exactly. Merge into the base model with --base, which is exact for any "
            "weights. Or choose weights that make the ratio of the coefficients 1 or another power of two."
        )
    stacked_a, stacked_b = np.concatenate(a), np.concatenate(exact, axis=1)
    return StackedModule(a=stacked_a, b=stacked_b, scale=scale, alpha=alpha, kind=terms[0].pair.kind)


def _find_common_scale(coefficients: Sequence[Fraction], rank: int) -> tuple[float, float]:
    """Return a scale for the new module, and the `lora_alpha` from which PEFT computes exactly that scale.

    Each B will be multiplied by `coefficient / scale`. That multiplication is most likely to be exact if the multiplier
    is a small integer divided by a power of two, such as 1/2 or 3/4. This function therefore looks for a scale that
    gives such multipliers. If it finds none, it returns the scale 1.
    """
    first = abs(coefficients[0])
    ratios = [abs(c) / first for c in coefficients]
    candidates = [float(first)] if all(_is_power_of_two(ratio) for ratio in ratios) else []
    denominator = lcm(*(ratio.denominator for ratio in ratios))
    candidates += [float(first / denominator), 1.0]
    for scale in candidates:
        nearby = (scale * rank, nextafter(scale * rank, 0), nextafter(scale * rank, np.inf))
        alpha = next((x for x in nearby if x / rank == scale), None)
        if alpha is not None and all((c / Fraction(scale)).denominator.bit_count() == 1 for c in coefficients):
            return scale, alpha
    return 1.0, float(rank)


def _is_power_of_two(x: Fraction) -> bool:
    return x.numerator.bit_count() == x.denominator.bit_count() == 1


def _multiply_exactly(matrix: FloatArray, multiplier: Fraction) -> FloatArray | None:
    """Return `matrix * multiplier` in the matrix's dtype, or None if that would lose any bits."""
    if multiplier == 1:
        return matrix
    exact = multiplier.denominator.bit_count() == 1 and abs(multiplier.numerator) < 1 << 53
    product = matrix.astype(np.float64) * float(multiplier) if exact else matrix
    return product.astype(matrix.dtype) if exact and _is_exact(matrix, multiplier, product) else None


def _is_exact(matrix: FloatArray, multiplier: Fraction, product: FloatArray) -> bool:
    """Return whether the float64 `product` is exactly `matrix * multiplier` and fits the matrix's dtype."""
    narrow = product.astype(matrix.dtype).astype(np.float64)
    if not np.array_equal(narrow, product) or not np.isfinite(narrow).all():
        return False
    if _is_power_of_two(abs(multiplier)):  # only underflow can have lost bits
        with np.errstate(divide="ignore", invalid="ignore"):
            return np.array_equal(narrow / float(multiplier), matrix)
    significands = np.frexp(matrix.astype(np.float64))[0]
    bits = 53 - multiplier.numerator.bit_length()
    return bool((np.ldexp(significands, bits) % 1 == 0).all())


def collect_fully_trained(adapter_set: AdapterSet) -> dict[str, Tensor]:
    """Collect the fully trained tensors. Each must occur in only one adapter, and that adapter must have weight 1."""
    fully_trained: dict[str, Tensor] = {}
    for source, adapter in zip(adapter_set.sources, adapter_set.adapters, strict=True):
        for name, tensor in adapter.fully_trained.items():
            if name in fully_trained or source.weight != 1:
                raise CheckpointError(
                    f"{name[:200]!r} is fully trained in {adapter.path}, so weighting it or adding it to another "
                    "adapter's version requires the base model. Merge with --base."
                )
            fully_trained[name] = tensor
    return fully_trained


def iter_tensors(
    modules: Mapping[str, StackedModule], adapter_set: AdapterSet
) -> Iterator[tuple[TensorInfo, Callable[[], Bytes]]]:
    """Yield each output tensor, named as PEFT expects, with a function that returns its bytes."""
    names = (name for adapter in adapter_set.adapters for name in adapter.checkpoint.tensors)
    prefix = PEFT_PREFIX if any(name.startswith(PEFT_PREFIX) for name in names) else ""
    for target, module in modules.items():
        name = prefix + target.removesuffix(".weight")
        for side, matrix in (("A", module.a), ("B", module.b)):
            full_name = f"{name}.lora_embedding_{side}" if module.kind == "embedding" else f"{name}.lora_{side}.weight"
            dtype = ALL_DTYPES["F64" if matrix.dtype == np.float64 else "F32"]
            yield TensorInfo(name=full_name, dtype=dtype, shape=matrix.shape), partial(_to_bytes, matrix)
    base_copies = (item for adapter in adapter_set.adapters for item in adapter.base_copies.items())
    copies = {name.removesuffix(".weight") + BASE_LAYER_SUFFIX: tensor for name, tensor in base_copies}
    for name, tensor in (collect_fully_trained(adapter_set) | copies).items():
        yield TensorInfo(name=prefix + name, dtype=tensor.dtype, shape=tensor.shape), partial(_read, tensor)


def _to_bytes(matrix: FloatArray) -> Bytes:
    return np.ascontiguousarray(matrix).astype(f"<f{matrix.dtype.itemsize}").reshape(-1).view(np.uint8)


def _read(tensor: Tensor) -> Bytes:
    data = np.empty(tensor.size_bytes, np.uint8)
    tensor.read(0, data.data)
    return data


def choose_stack_aux_files(adapter_set: AdapterSet) -> AuxSelection:
    """Select the auxiliary files of the adapter with the largest weight.

    `adapter_config.json` is left out, because `_build_config` creates a new one.
    """
    pairs = zip(adapter_set.sources, adapter_set.adapters, strict=True)
    selection = select_aux_files([(source.weight, a.aux_files) for source, a in pairs])
    return replace(
        selection,
        source=None if selection.source is None else selection.source.without(CONFIG_NAME),
        differing=tuple(name for name in selection.differing if name != CONFIG_NAME),
    )


def _build_config(
    modules: Mapping[str, StackedModule], adapter_set: AdapterSet, aux_files: AuxSelection
) -> dict[str, object]:
    """Copy the config of the adapter that supplies the auxiliary files, and set the new ranks, alphas and targets."""
    source = None if aux_files.source is None else aux_files.source.folder
    chosen = next((adapter for adapter in adapter_set.adapters if adapter.path == source), adapter_set.adapters[0])
    config: dict[str, object] = msgspec.json.decode(chosen.config_text)
    ranks = {target.removesuffix(".weight"): module.rank for target, module in modules.items()}
    alphas = {target.removesuffix(".weight"): _simplify_number(module.alpha) for target, module in modules.items()}
    rank, alpha = max(ranks.values(), default=1), max(alphas.values(), default=1)
    modules_to_save = sorted({name for adapter in adapter_set.adapters for name in adapter.config.modules_to_save})
    config |= {name: None for name in MODULE_FILTER_KEYS if name in config}
    config |= {
        "peft_type": "LORA",
        "r": rank,
        "lora_alpha": alpha,
        "use_rslora": False,
        "rank_pattern": {_escape_dots(name): value for name, value in ranks.items() if value != rank},
        "alpha_pattern": {_escape_dots(name): value for name, value in alphas.items() if value != alpha},
        "target_modules": sorted(ranks),
        "modules_to_save": modules_to_save or None,
        "inference_mode": True,
        "init_lora_weights": True,
    }
    return config


def _simplify_number(alpha: float) -> float:
    return int(alpha) if alpha == int(alpha) else alpha


def _escape_dots(name: str) -> str:
    """Escape a module name for use as a PEFT pattern, which is a regular expression."""
    return name.replace(".", "\\.")
