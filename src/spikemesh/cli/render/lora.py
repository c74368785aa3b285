"""Check adapter inputs for `spikemesh merge`, and print the reports of adapter merges and `spikemesh unmerge`.

LoRA adapters are either merged into a base model or *stacked*, which means combined into a single adapter of higher
rank. Merging into a base model rounds the values. The *residual* is an optional file that records these rounding
errors, so that the merge can be undone exactly.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import typer

from spikemesh.cli.render.auxiliary_files import build_aux_json, print_aux_files
from spikemesh.cli.render.text import (
    describe_copy,
    encode_json_value,
    escape_name,
    format_count,
    print_warnings,
    select_fields,
)
from spikemesh.errors import CheckpointError
from spikemesh.files.hub import resolve_model_path
from spikemesh.units import format_bytes

if TYPE_CHECKING:
    from spikemesh.checkpoint.hf.auxiliary_files import AuxSelection
    from spikemesh.checkpoint.lora import AdapterReport, StackReport

CONFIG_NAME = "adapter_config.json"
WEIGHT_NAMES = ("adapter_model.safetensors", "adapter_model.bin")


def are_adapters(inputs: list[Path]) -> bool:
    """Return whether all inputs are LoRA adapters. Raise `CheckpointError` if only some are."""
    inputs = [*map(resolve_model_path, inputs)]
    is_adapter = [((path.parent if path.name in WEIGHT_NAMES else path) / CONFIG_NAME).is_file() for path in inputs]
    if any(is_adapter) and not all(is_adapter):
        other = inputs[is_adapter.index(False)]
        if not other.exists():
            raise CheckpointError(f"{other} does not exist. Expected an adapter, which is a folder with {CONFIG_NAME}.")
        if any((other / name).is_file() for name in WEIGHT_NAMES):
            raise CheckpointError(f"{other} has adapter weights but no {CONFIG_NAME}. Download or copy it again.")
        raise CheckpointError(
            f"{inputs[is_adapter.index(True)]} is an adapter and {other} is not. To merge adapters into a model, pass "
            "the model with --base."
        )
    return bool(is_adapter) and all(is_adapter)


def require_base_for(options: Mapping[str, object]) -> None:
    """Reject options that need `--base`, by raising a usage error if any value in `options` is set.

    Call this only when adapters are merged without `--base`.
    """
    if any(options.values()):
        raise typer.BadParameter("--dtype, --shard-size and --keep-residual need --base when the inputs are adapters")


def print_adapter_report(report: AdapterReport, *, as_json: bool) -> None:
    """Print the report of merging adapters into a base model, or of removing them from it."""
    recipe = report.recipe
    sources = [] if recipe is None else sorted(recipe.sources)
    if as_json:
        result = {
            **select_fields(report, "out", "checksum"),
            "base": None if recipe is None else recipe.base,
            "dtype": None if recipe is None else recipe.dtype,
            "adapters": [
                {"content_hash": s.content_hash, "weight": s.weight, "path": report.adapters[s.content_hash]}
                for s in sources
            ],
            **select_fields(report, "copies", "warnings"),
            **build_aux_json(report.aux_files, report.config_changes),
            **select_fields(report, "residual", "residual_bytes", "num_tensors", "num_changed", "num_elements"),
            **select_fields(report, "num_exact_fallbacks", "bytes_read", "bytes_written", "seconds"),
        }
        print(msgspec.json.encode(result, enc_hook=encode_json_value).decode())
        return
    contents = f"the base and {format_count(len(sources), 'adapter')}" if sources else "the base"
    print(
        f"{escape_name(report.out)}: {contents}; {format_count(report.num_tensors, 'tensor')} "
        f"({report.num_changed} changed), {format_bytes(report.bytes_written)}, in {report.seconds:.1f} s."
    )
    for source in sources:
        origin = report.adapters[source.content_hash]
        adapter = f"(stored in {escape_name(origin)})" if origin == report.residual else escape_name(origin)
        print(f"  weight {source.weight}  hash {source.content_hash[:16]}  {adapter}")
    for path, original in report.copies.items():
        print(describe_copy(path, original))
    print_aux_files(report.aux_files, report.config_changes, for_adapters=True)
    if report.residual_bytes:
        print(f"Rounding residual: {escape_name(report.residual or '')} ({format_bytes(report.residual_bytes)}).")
    print_warnings(report.warnings)


def print_stack_aux_files(selection: AuxSelection) -> None:
    """Print where the config and tokenizer files of a stacked adapter come from."""
    if selection.source is not None:
        source = escape_name(selection.source.folder)
        print(f"{CONFIG_NAME} comes from {source}, updated with the ranks, scales and modules of all adapters.")
    print_aux_files(selection, for_adapters=True)


def print_stack_report(report: StackReport, *, as_json: bool) -> None:
    """Print the report of combining several adapters into one."""
    if as_json:
        result = {
            "out": report.out,
            "adapters": [{"path": path, "weight": weight} for path, weight in report.adapters.items()],
            "copies": report.copies,
            **build_aux_json(report.aux_files),
            "rank": report.rank,
            "num_modules": report.num_modules,
        }
        print(msgspec.json.encode(result, enc_hook=encode_json_value).decode())
        return
    print(
        f"{escape_name(report.out)}: one adapter of rank {report.rank} for "
        f"{format_count(report.num_modules, 'module')}, the exact sum of "
        f"{format_count(len(report.adapters), 'adapter')}."
    )
    for path, weight in report.adapters.items():
        print(f"  weight {weight}  {escape_name(path)}")
    for path, original in report.copies.items():
        print(describe_copy(path, original))
    print_stack_aux_files(report.aux_files)
