"""Reject merges that would run without error but produce a meaningless model.

`prepare` calls `check_plan` before any tensor is merged. The `describe_` functions return warnings for the report
instead of raising.

Each `TensorTable` holds one checkpoint's tensors under the names that they have in the output.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence, Set

from spikemesh.checkpoint.hf.adapters import ADAPTER_ADVICE, LORA_FACTOR
from spikemesh.checkpoint.hf.model_config import load_config
from spikemesh.checkpoint.hf.quantization import find_scales
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS, TensorTable, suggest_prefixes
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.plan.config_checks import check_labels, check_vocabularies
from spikemesh.checkpoint.plan.tensors import MASK_SUFFIXES, MergedTensor, Plan
from spikemesh.checkpoint.recipe import MergeRecipe
from spikemesh.errors import CheckpointError
from spikemesh.utils.files.safetensors_header import SHUFFLE_SEED_NAME, TOKENIZER_HASH_NAME
from spikemesh.utils.units import format_list, quote_path

MAX_SCALE_BYTES = 64 << 20
OTHER_FORMS = re.compile(
    r"(?P<module>(.*\.)?)(weight_(v|orig|packed)|qweight|base_layer\.weight|parametrizations\.weight\.original1?)", re.S
)
"""Matches the tensors that replace a module's `weight` under weight norm, spectral norm, quantization or PEFT."""
LM_HEAD_ARCHITECTURES = ("ForCausalLM", "LMHeadModel", "ForMaskedLM", "ForConditionalGeneration")
"""Suffixes of the transformers architectures that have a language modeling head."""
IDENTITY_TENSORS = {
    SHUFFLE_SEED_NAME: "their weights belong to different synapses. Save the models with `save_pretrained`, and merge "
    "those files",
    TOKENIZER_HASH_NAME: "they have different tokenizers. Merge only models that descend from the same model",
}
"""The tensors of a spikemesh model that say what its weights stand for, each with what a difference means."""


def check_plan(plan: Plan, settings: MergeRecipe, *, recorded: bool) -> None:
    """Check that a planned merge is meaningful.

    Args:
        recorded: Whether an earlier merge is being verified. If so, labels, vocabularies and the tying of the base are
            not checked, because the config and tokenizer files may have changed since the earlier merge.

    Raises:
        CheckpointError: If the files have different tensor names, or if their tensors differ in meaning: in their FP8
            scales, masks, parametrization, tied heads, class labels or vocabularies. Also raised if LoRA factors would
            be averaged.
    """
    _require_same_form(plan)  # This comes first, because it explains one cause of differing names.
    if not settings.keep_unmatched:
        _require_matching_names(plan, settings.strip_prefix)
    _reject_lora_factors(plan)
    _require_equal_scales(plan)
    _require_equal_identities(plan)
    _require_consistent_tying(plan, None if recorded else plan.base)
    if not recorded:
        check_labels(plan)
        check_vocabularies(plan)


def _require_matching_names(plan: Plan, prefixes: Sequence[str]) -> None:
    """Require that one of the models has every tensor of the output.

    If one model calls a parameter `module.w` and another calls it `w`, the output would hold both, unmerged, and would
    load as neither model. It is fine, however, if some models only lack tensors, such as a head or the frozen layers.
    The output then has the names of the most complete model, and loads wherever that model does.
    """
    for table in plan.source_tables:
        if not table.tensors:
            raise CheckpointError(f"{table.checkpoint.path} contains no tensors. Remove it from the inputs.")

    excluded = set(plan.excluded)
    models = [(table, _get_parameter_names(table) - excluded) for table in plan.tables.values()]
    all_names = {name for _, names in models for name in names}
    if not any(all_names <= table.tensors.keys() for table, _ in models):
        # The error compares the most complete model with one that has further names.
        largest, largest_names = max(models, key=lambda model: len(model[1]))
        table, names = next((table, names) for table, names in models if names - largest.tensors.keys())
        only_ours = names - largest.tensors.keys()
        only_theirs = largest_names - table.tensors.keys()
        raise _make_names_error(table, only_ours, largest, only_theirs, prefixes)

    # A base or a mask that matches nothing would be ignored without an error.
    input_names = {name for table in plan.source_tables for name in table.tensors}
    for extra, suffixes in ((plan.base, [""]), (plan.mask, MASK_SUFFIXES)):
        if extra is not None and not any(name + suffix in extra.tensors for name in input_names for suffix in suffixes):
            raise _make_names_error(
                extra, extra.tensors, plan.source_tables[0], plan.source_tables[0].tensors, prefixes
            )


def _get_parameter_names(table: TensorTable) -> Set[str]:
    """Return the names of the float tensors, or all names if there are no float tensors.

    Integer tensors are left out because they are counters or buffers such as `position_ids`, which one version of a
    library saves and another does not.
    """
    floats = {name for name, tensor in table.tensors.items() if tensor.dtype.kind == "float"}
    return floats or table.tensors.keys()


def _make_names_error(
    table: TensorTable,
    names: Collection[str],
    other: TensorTable,
    other_names: Collection[str],
    prefixes: Sequence[str],
) -> CheckpointError:
    """Build the error for two tables of which each has names that the other lacks."""
    problem = (
        f"the tensor names differ. Only {table.checkpoint.path} has {_format_first_names(names)}. "
        f"Only {other.checkpoint.path} has {_format_first_names(other_names)}."
    )
    if any(map(LORA_FACTOR.fullmatch, [*names, *other_names])):
        return CheckpointError(f"{problem} Some of these are the factors of a LoRA adapter. {ADAPTER_ADVICE}")
    if suggested := suggest_prefixes(table.checkpoint.tensors, other.checkpoint.tensors, prefixes):
        flags = " ".join(f"--strip-prefix {quote_path(prefix)}" for prefix in suggested)
        return CheckpointError(problem, hint=f"Remove the prefix to make them match ({flags}).")
    return CheckpointError(
        f"{problem} If these are the same parameters, rename them in one of the models.",
        hint="Otherwise, leave out those of one model (--exclude PATTERN), or keep all of them unmerged "
        "(--keep-unmatched).",
    )


def _format_first_names(names: Collection[str]) -> str:
    return format_list([repr(name[:200]) for name in sorted(names)], limit=3) or "no tensors"


def describe_stripped_submodules(plan: Plan, prefixes: Sequence[str]) -> tuple[str, ...]:
    """Return a warning if a transformers model loses a prefix that only some of its tensors have.

    Such a prefix, like the `bert.` in `bert.pooler` next to `classifier`, is a part of the model and not a wrapper.
    """
    for table in plan.tables.values():
        has_prefix = {name.startswith(tuple(prefixes)) for name in table.checkpoint.tensors}
        if has_prefix == {True, False} and "architectures" in load_config(table.checkpoint):
            return (
                f"only some tensors of {table.checkpoint.path} had the stripped prefix, so its config may expect that "
                "prefix. transformers 5 adds the prefix of a backbone when it loads the output. For other loaders, "
                "load and save the output with transformers 5 first.",
            )
    return ()


def _require_equal_identities(plan: Plan) -> None:
    """Reject spikemesh models in which equal indices stand for different synapses or tokens."""
    tables = plan.tables.values()
    for name in (tensor.name for tensor in plan.tensors):
        consequence = IDENTITY_TENSORS.get(name.rpartition(".")[2])
        if consequence is None:
            continue
        paths = {_read_scale(table.tensors[name]): table.checkpoint.path for table in tables if name in table.tensors}
        if len(paths) > 1:
            first, second, *_ = paths.values()
            raise CheckpointError(f"{first} and {second} have different values of {name[:200]!r}, so {consequence}.")


def _require_same_form(plan: Plan) -> None:
    """Reject a weight that is plain in one model and reparametrized in another. The output would hold both forms."""
    tables = plan.tables.values()
    names = {tensor.name for tensor in plan.tensors}
    for match in filter(None, map(OTHER_FORMS.fullmatch, sorted(names))):
        plain = match["module"] + "weight"
        other = match[0]
        if plain in names and not any(plain in table.tensors and other in table.tensors for table in tables):
            paths = [next(t.checkpoint.path for t in tables if name in t.tensors) for name in (plain, other)]
            raise CheckpointError(
                f"{paths[0]} stores {plain[:200]!r} as a plain weight, but {paths[1]} stores it as {other[:200]!r}. "
                "Save all models in the same form: dequantize them, remove the weight norm or spectral norm, or call "
                "PEFT's merge_and_unload."
            )


def describe_spectral_norm(plan: Plan) -> tuple[str, ...]:
    """Return a warning if the singular vectors of spectral norm are merged. They can cancel each other out."""
    names = [t.name for t in plan.tensors if len(t.sources) > 1 and t.name.endswith(("weight_u", "weight.0._u"))]
    return tuple(
        f"the singular vectors of spectral norm, such as {name[:200]}, no longer fit the merged weights. Run a few "
        "forward passes in training mode to update them before you evaluate the model."
        for name in names[:1]
    )


# ---- LoRA factors ----------------------------------------------------------------------------------------------------


def _reject_lora_factors(plan: Plan) -> None:
    """Reject averaging both factors of a LoRA, because mean(B) @ mean(A) is not mean(B @ A)."""
    sides: dict[str, tuple[str, str]] = {}
    for tensor in plan.tensors:
        match = LORA_FACTOR.fullmatch(tensor.name)
        if match is None or tensor.copied or len(tensor.sources) < 2:
            continue
        side, first = sides.setdefault(match["module"], (match["side"], tensor.name))
        if side != match["side"]:
            raise CheckpointError(
                f"{first[:200]!r} and {tensor.name[:200]!r} are LoRA factors, and averaging LoRA factors does not "
                f"average the adapters. {ADAPTER_ADVICE}",
                hint="Otherwise, take these tensors from one input (--take PATTERN=INPUT), or exclude them "
                "(--exclude PATTERN).",
            )


# ---- scaled 8-bit floats ---------------------------------------------------------------------------------------------


def _require_equal_scales(plan: Plan) -> None:
    """Reject FP8 tensors whose scales differ between the inputs, because their raw values are not comparable."""
    differing = [
        f"{tensor.name[:200]!r} (scaled by {name[:200]!r})"
        for tensor in plan.tensors
        for name in _find_differing_scales(tensor, plan)
    ]
    if differing:
        raise CheckpointError(
            "these FP8 tensors have different scales in different inputs, so they cannot be averaged: "
            f"{format_list(differing)}.",
            hint="Merge the unquantized models, take these tensors from one input (--take PATTERN=INPUT), or "
            "exclude them (--exclude PATTERN).",
        )


def _find_differing_scales(tensor: MergedTensor, plan: Plan) -> Iterator[str]:
    if len(tensor.sources) == 1 and tensor.base is None:  # That source can be the base.
        return
    tables = [plan.source_tables[index] for index, _ in tensor.sources]
    if tensor.base is not None and plan.base is not None:
        tables.append(plan.base)
    for name in sorted({name for table in tables for name in find_scales(tensor.name, table.tensors)}):
        if len({_read_scale(table.tensors.get(name)) for table in tables}) > 1:
            yield name


def _read_scale(tensor: Tensor | None) -> bytes | None:
    """Return a value by which scale tensors can be compared: their dtype, shape and bytes. None if there is no tensor.

    A tensor larger than `MAX_SCALE_BYTES` is not read. Its result is unique, so it compares unequal to every other.
    """
    if tensor is None:
        return None
    if tensor.size_bytes > MAX_SCALE_BYTES:
        return str(id(tensor)).encode()
    data = bytearray(tensor.size_bytes)
    tensor.read(0, memoryview(data))
    return tensor.describe().encode() + data


# ---- tied output heads -----------------------------------------------------------------------------------------------


def _require_consistent_tying(plan: Plan, base: TensorTable | None) -> None:
    """Reject a merge in which some models have a tied output head and others have a separate one.

    A checkpoint does not store a tied head as a separate tensor. The merged head would therefore come from only the
    untied models, while the merged embedding would come from all models.
    """
    tables = [*plan.source_tables, *([] if base is None else [base])]
    for tensor in plan.tensors:
        in_inputs = any(tensor.name in table.tensors for table in plan.source_tables)
        if not in_inputs and base is None:
            continue
        is_chosen_by_user = tensor.name in plan.taken or (tensor.copied and in_inputs)
        if not HEADS.fullmatch(tensor.name) or is_chosen_by_user:
            continue
        for table in tables:
            embedding = None if tensor.name in table.tensors else _find_matching_embedding(tensor, table)
            if embedding is None:
                continue
            # This model may lack the head because the head is tied, or because the model has no head at all. If this
            # model is an input and another input has the head, assume tying unless this model's config rules it out.
            # In all other cases, the head counts as tied only if the config implies that (`_is_tied`).
            declared_untied = load_config(table.checkpoint).get("tie_word_embeddings") is False
            may_be_tied = in_inputs and table is not base and not declared_untied
            if may_be_tied or _is_tied(table.checkpoint):
                source = "INPUT" if in_inputs else "base"
                raise CheckpointError(
                    f"{tensor.name[:200]!r} is missing from {table.checkpoint.path}, whose head seems to be tied to "
                    f"{embedding[:200]!r} (tie_word_embeddings), but other models have a separate head.",
                    hint=f"Exclude the head to get a tied model (--exclude {quote_path(tensor.name[:200])}), take it "
                    f"from one model (--take {quote_path(f'{tensor.name[:200]}={source}')}), or untie the tied "
                    "model.",
                )


def _find_matching_embedding(head: MergedTensor, table: TensorTable) -> str | None:
    embeddings = (name for name in table.tensors if EMBEDDINGS.fullmatch(name))
    return next((name for name in embeddings if table.tensors[name].shape == head.result.shape), None)


def _is_tied(checkpoint: Checkpoint) -> bool:
    """Return whether config.json describes a model with an output head that is tied, explicitly or by default."""
    config = load_config(checkpoint)
    architectures = config.get("architectures")
    tied = config.get("tie_word_embeddings")
    if not isinstance(architectures, list) or not architectures:
        return tied is True
    return tied is not False and any(str(name).endswith(LM_HEAD_ARCHITECTURES) for name in architectures)
