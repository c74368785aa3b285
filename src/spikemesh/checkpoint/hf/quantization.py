"""Recognize quantized tensors, whose stored values mean nothing without their scales."""

from __future__ import annotations

from collections.abc import Mapping

from spikemesh.checkpoint.io.source import Tensor

INTEGER_SCALES = {
    "qweight": ("scales",),  # GPTQ, AWQ
    "weight": ("SCB", "weight.absmax", "weight_scale", "scales", "scale"),  # bitsandbytes, compressed-tensors, MLX
    "weight_packed": ("weight_scale",),  # compressed-tensors
    "_data": ("_scale",),  # quanto
    "_blocks": ("_scales",),  # MXFP4
}
"""Maps the end of a quantized integer tensor's name to the possible ends of its scale's name."""


def find_integer_scale(name: str, tensors: Mapping[str, Tensor]) -> str | None:
    """Return the name of the scale of an integer tensor, or None if the tensor does not seem to be quantized."""
    candidates = (
        name.removesuffix(suffix) + scale
        for suffix, scales in INTEGER_SCALES.items()
        if name.endswith(suffix)
        for scale in scales
    )
    return next((candidate for candidate in candidates if candidate in tensors), None)


def find_scales(name: str, tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors that scale the FP8 tensor `name`. Other dtypes have no scales."""
    if not tensors[name].dtype.name.startswith("F8"):
        return []
    module = name.rpartition(".")[0]
    return [other for other in tensors if _is_scale_of(other, name, module)]


def _is_scale_of(candidate: str, fp8_name: str, module: str) -> bool:
    """Match names such as `p.weight_scale`, `p.weight_scale_inv` and `p.weight.scale` for the tensor `p.weight`."""
    return (
        candidate != fp8_name
        and candidate.startswith(module)
        and "scale" in candidate[len(module) :].lower()
        and (candidate.rpartition(".")[0] in (module, fp8_name))
    )
