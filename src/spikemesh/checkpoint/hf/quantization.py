"""Recognize quantized tensors, whose stored values mean nothing without their scales.

The merge planner uses this to refuse quantized integers that differ between the inputs, and FP8 tensors whose scales
differ. A tensor counts as quantized if its checkpoint has a scale under one of the usual names.
"""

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
    # For the tensor `p.weight`, these are names such as `p.weight_scale`, `p.weight_scale_inv` and `p.weight.scale`.
    siblings = [other for other in tensors if other != name and other.rpartition(".")[0] in (module, name)]
    return [other for other in siblings if "scale" in other.removeprefix(module).lower()]
