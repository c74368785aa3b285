"""Print the plan of a merge for `spikemesh merge --dry-run`. A *weight* here is an input's merge coefficient."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import fields
from fractions import Fraction
from typing import TYPE_CHECKING

from spikemesh.ui.cli.render.auxiliary_files import build_aux_json, print_aux_files
from spikemesh.ui.cli.render.text import (
    describe_ignored,
    escape_name,
    format_names,
    print_json,
    print_warnings,
)
from spikemesh.utils.units import format_bytes, format_count

if TYPE_CHECKING:
    from spikemesh.checkpoint import PlannedTensor, Preview


def print_dry_run(plan: Preview, *, as_json: bool) -> None:
    """Print what a merge would do."""
    if as_json:
        result = {field.name: getattr(plan, field.name) for field in fields(plan)}
        result["aux_files"] = build_aux_json(plan.aux_files)
        print_json(result)
    else:
        _print_plan(plan)


def _print_inputs(weights: Mapping[str, Fraction], copies: Mapping[str, str]) -> None:
    """Print each input's merge coefficient. `copies` maps each duplicate input to the input that it duplicates."""
    for path, weight in weights.items():
        print(f"  weight {weight}  {escape_name(path)}")
    for path, original in copies.items():
        print(f"{escape_name(path)} is a copy of {escape_name(original)}.")


def _print_tensors(tensors: Sequence[PlannedTensor]) -> None:
    groups = defaultdict(list)
    for tensor in tensors:
        groups[tensor.action, tensor.sources].append(tensor.name)
    for (action, sources), names in groups.items():
        origins = ", ".join(map(escape_name, sources))
        print(f"{len(names)} {action}, from {origins}: {format_names(names)}.")


def _print_plan(plan: Preview) -> None:
    print(
        f"Would write {format_count(len(plan.tensors), 'tensor')}, {format_bytes(plan.result_bytes)}; "
        f"{plan.method} of {format_count(len(plan.weights), 'checkpoint')}. Nothing was written."
    )
    _print_inputs(plan.weights, plan.copies)
    if plan.strip_prefix:
        print(f"Would remove from the start of tensor names: {', '.join(map(repr, plan.strip_prefix))}.")
    _print_tensors(plan.tensors)
    if plan.excluded:
        print(f"Would exclude {format_count(len(plan.excluded), 'tensor')}: {format_names(plan.excluded)}.")
    for path, reasons in plan.ignored.items():
        for line in describe_ignored(path, reasons):
            print(line)
    print_aux_files(plan.aux_files)
    print_warnings(plan.warnings)
