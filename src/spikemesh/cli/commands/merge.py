"""`spikemesh merge`: merge checkpoints or LoRA adapters into one.

In this module, a *weight* is an input's merge coefficient, not a model parameter. A *recipe* lists a merge's inputs and
options, and is stored in the output so that the merge can be repeated. *Calibration* adjusts the neuron thresholds of a
merged spiking model until its firing rates match the mean rates of the inputs.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Mapping
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from spikemesh.cli.arguments import usage_errors, without_column_option
from spikemesh.cli.render.dry_run import print_dry_run
from spikemesh.cli.render.lora import are_adapters, print_adapter_report, print_stack_report, require_base_for
from spikemesh.cli.render.merge import print_merge_report
from spikemesh.display.progress import show_progress
from spikemesh.errors import CheckpointError, require_extras
from spikemesh.system import return_freed_memory

if TYPE_CHECKING:
    from spikemesh.checkpoint import MergeKwargs
    from spikemesh.checkpoint.job import OutputSpec

UNITS = {"": 1, "B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}

# Section headings in `--help`.
OUTPUT, METHOD, TENSORS, REPLAY = "Output", "Merge method", "Individual tensors", "Previous merges"


def parse_size(text: str) -> int:
    """Parse a size with a decimal unit, such as "5GB", into bytes."""
    match = re.fullmatch(r"(\d{1,15}(?:\.\d{1,15})?)\s*([KMGT]?B)?", text.strip().upper())
    size = int(float(match[1]) * UNITS[match[2] or ""]) if match else 0
    if size <= 0:
        raise typer.BadParameter(f"expected a size such as 5GB or 500MB, got {text!r}")
    return size


def _option(section: str, text: str, *flags: str) -> Any:
    """Declare an option with the help `text`, listed under the heading `section`."""
    return typer.Option(*flags, help=text, rich_help_panel=section)


def merge(
    inputs: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="INPUTS...",
            help="Checkpoints (.safetensors, .pt, .bin or .index.json files, or folders), or LoRA adapter folders.",
        ),
    ] = None,
    *,
    out: Annotated[
        Path,
        _option(OUTPUT, "Output folder, or a single output file if the name ends in .safetensors.", "--out", "-o"),
    ],
    dtype: Annotated[
        str | None, _option(OUTPUT, "Output dtype: `keep` (default; same as the inputs), `bf16`, `f16` or `f32`.")
    ] = None,
    shard_size: Annotated[
        str | None, _option(OUTPUT, "Split the output into shards of at most this size, such as 5GB.")
    ] = None,
    aux_from: Annotated[
        Path | None,
        _option(
            OUTPUT,
            "Copy the config and tokenizer files from this folder. By default, they come from the --base model. If "
            "there is no --base, they come from the input with the most layers.",
        ),
    ] = None,
    keep_residual: Annotated[
        bool,
        _option(
            OUTPUT,
            "LoRA only: also save a file that records the rounding errors of the output (the residual). With this "
            "file, `spikemesh unmerge` can remove an adapter again without needing the base model.",
            "--keep-residual",
        ),
    ] = False,
    force: Annotated[bool, _option(OUTPUT, "Replace an existing checkpoint at --out.", "--force")] = False,
    dry_run: Annotated[bool, _option(OUTPUT, "Print the merge plan without writing anything.", "--dry-run")] = False,
    as_json: Annotated[bool, _option(OUTPUT, "Print the report as JSON.", "--json")] = False,
    method: Annotated[
        str | None,
        _option(
            METHOD,
            "How to combine the inputs' values of each parameter. `active-mean` (default): the mean of the nonzero "
            "values. `mean`: the mean, including zeros. `sum`: the sum. `task-arithmetic`: another name for `sum` with "
            "--base. `trimmed-mean`: like `active-mean`, without the lowest and highest quarter of the values. "
            "`sign-elect`: the mean of the values that have the same sign as the sum, as in TIES. `max-magnitude`: the "
            "value farthest from zero. `slerp`: spherical interpolation of two inputs. `passthrough`: copy each tensor "
            "from the only input that has it. LoRA adapters support only `sum` (their default) and `mean`.",
        ),
    ] = None,
    base: Annotated[
        Path | None,
        _option(
            METHOD,
            "The base model, from which all inputs were fine-tuned. The merge computes each input's difference from "
            "the base model, merges these differences, and adds the result to the base model.",
        ),
    ] = None,
    weight: Annotated[
        list[str] | None,
        _option(
            METHOD,
            "Merge coefficient of an input, such as 0.7. Pass it once per input, in the order of the inputs. With "
            "--method sum, each input is multiplied by its coefficient. With other methods, only the ratios between "
            "the coefficients matter.",
        ),
    ] = None,
    mask_from: Annotated[
        Path | None,
        _option(
            METHOD,
            "A checkpoint of masks that mark where zeros are real values. Normally zeros are skipped, so merging 4 "
            "and 0 gives 4. Where the mask is nonzero, it gives 2. Each mask has the name and shape of its tensor.",
        ),
    ] = None,
    calibrate: Annotated[
        Path | None,
        _option(
            METHOD,
            "Adjust the neuron thresholds after merging, so that the merged model's firing rates match the average "
            "rates of the input models. Pass a text file or folder on which to measure the rates. Works only for "
            "spikemesh models.",
        ),
    ] = None,
    exclude: Annotated[
        list[str] | None, _option(TENSORS, "Omit tensors whose names match this pattern, such as '*.mem'.")
    ] = None,
    take: Annotated[
        list[str] | None,
        _option(
            TENSORS,
            "PATTERN=INPUT: copy the tensors whose names match PATTERN from one input instead of merging them. INPUT "
            "is that input's path, or the word `base` for the --base model.",
        ),
    ] = None,
    tensor_weight: Annotated[
        list[str] | None,
        _option(
            TENSORS, "INPUT:PATTERN=W: for tensors whose names match PATTERN, use W as the --weight of the input INPUT."
        ),
    ] = None,
    vocab: Annotated[
        str | None,
        _option(
            TENSORS,
            "Match embedding rows by token instead of by row number, for inputs with different tokenizers. With "
            "`base`, the output has the tokens of the --base model. With `union`, it has the tokens of all inputs.",
        ),
    ] = None,
    integers: Annotated[
        str | None,
        _option(
            TENSORS,
            "What to do if an integer tensor differs between the inputs. `counters` (default): take the maximum for a "
            "one-element tensor, such as a step counter, and fail for a larger tensor. `max`: take the elementwise "
            "maximum. `first`: copy the tensor from the input whose contents have the smallest hash. This choice is "
            "arbitrary, but independent of the order of the inputs. `refuse`: always fail.",
        ),
    ] = None,
    allow_non_finite: Annotated[
        bool,
        _option(
            TENSORS,
            "By default, the merge fails if a value is NaN or infinite in some inputs but not in the others. With this "
            "flag, the merge continues and the output can contain such values.",
            "--allow-non-finite",
        ),
    ] = False,
    disjoint: Annotated[
        bool, _option(TENSORS, "Allow inputs that have no tensor name in common, and keep all tensors.", "--disjoint")
    ] = False,
    no_expand: Annotated[
        bool,
        _option(
            REPLAY,
            "Treat an input that is itself the output of a merge as an ordinary checkpoint. By default, such an input "
            "is replaced by the original checkpoints that it was merged from, which must still be on disk.",
            "--no-expand",
        ),
    ] = False,
    weight_per_source: Annotated[
        bool,
        _option(
            REPLAY,
            "If an input is itself the output of a merge, give its full --weight to each of the original checkpoints "
            "that it was merged from. By default, the --weight is divided among those checkpoints.",
            "--weight-per-source",
        ),
    ] = False,
    recipe: Annotated[
        Path | None,
        _option(REPLAY, "Run the merge described by this TOML file of inputs and options. See `inspect --recipe`."),
    ] = None,
    replay: Annotated[Path | None, _option(REPLAY, "Repeat the merge that produced this checkpoint.")] = None,
    search_dir: Annotated[
        Path | None,
        typer.Option(
            file_okay=False,
            rich_help_panel=REPLAY,
            help="Search this folder for the inputs that --recipe or --replay needs. Inputs are recognized by a hash "
            "of their tensors, so renamed files are found too.",
        ),
    ] = None,
) -> None:
    """Merge checkpoints or LoRA adapters.

    The output stays byte-identical if you reorder the inputs, list an input twice, or merge some inputs first and then
    merge that result with the rest. The default method averages only nonzero values, so a parameter that is nonzero in
    just one input keeps its value. The inputs are read piece by piece, so they do not have to fit in memory.

    LoRA adapters are merged into the model given by --base. Without --base, they are combined into a single adapter.
    """
    treat_termination_as_interrupt()
    shard_bytes = None if shard_size is None else parse_size(shard_size)
    inputs = inputs or []
    options: MergeKwargs = {
        "method": method,
        "dtype": dtype,
        "no_expand": no_expand,
        "weight_per_source": weight_per_source,
        "exclude": exclude or (),
        "take": take or (),
        "tensor_weights": tensor_weight or (),
        "integers": integers,
        "allow_non_finite": allow_non_finite,
        "disjoint": disjoint,
        "vocab": vocab,
    }
    other_options = {"mask_from": mask_from, "dry_run": dry_run, "calibrate": calibrate}
    if recipe is not None or replay is not None:
        from spikemesh.checkpoint.job import OutputSpec

        if recipe is not None and replay is not None:
            raise typer.BadParameter("--recipe and --replay cannot be used together")
        reject_options(
            {**options, **other_options, "base": base, "weight": weight, "keep_residual": keep_residual},
            "cannot be combined with a recipe, which already defines the merge. You can still pass input paths and "
            "these options: --search-dir, --out, --aux-from, --shard-size, --force and --json.",
        )
        spec = OutputSpec(out=out, aux_from=aux_from, shard_bytes=shard_bytes, force=force)
        replay_merge(recipe, replay, inputs, search_dir, spec, as_json=as_json)
        return
    if search_dir is not None:
        raise typer.BadParameter("--search-dir requires --recipe or --replay. Otherwise, pass the inputs directly.")
    from spikemesh.checkpoint import check_destination
    from spikemesh.run.merging import preview

    check_destination(out, force=force or dry_run)
    if has_adapters := are_adapters(inputs):
        reject_options(
            {**options, **other_options, "aux_from": aux_from, "method": None, "dtype": None, "dry_run": None},
            "not supported for adapters, which accept --base, --weight, --method, --dtype, --shard-size and "
            "--keep-residual.",
        )
        if base is None:
            require_base_for({"keep_residual": keep_residual, "dtype": dtype, "shard_size": shard_bytes})
    elif keep_residual:
        raise typer.BadParameter(
            "--keep-residual applies only to adapters. To remove a checkpoint from a merge, merge the remaining "
            "checkpoints again."
        )
    is_scaled = len(inputs) == 1 and base is not None and any(text.strip() != "1" for text in weight or ())
    if is_scaled and not has_adapters and method not in ("sum", "task-arithmetic"):
        raise typer.BadParameter(
            "weights are relative for this method, so weighting a single input has no effect. To scale the input's "
            "difference from --base, use --method sum.",
            param_hint="--weight",
        )
    if dry_run:
        with usage_errors():
            plan = preview(
                inputs, out=out, base=base, mask_from=mask_from, weights=weight, aux_from=aux_from, **options
            )
        print_dry_run(plan, as_json=as_json)
        return
    if has_adapters:
        from spikemesh.checkpoint.lora import merge_adapters, stack_adapters

        return_freed_memory()
        with show_progress(hidden=as_json) as progress, usage_errors():
            common: dict[str, Any] = {"out": out, "weights": weight, "method": method or "sum", "force": force}
            if base is None:
                print_stack_report(stack_adapters(inputs, progress=progress, **common), as_json=as_json)
            else:
                common |= {"dtype": dtype or "keep", "shard_bytes": shard_bytes, "keep_residual": keep_residual}
                print_adapter_report(merge_adapters(inputs, base=base, progress=progress, **common), as_json=as_json)
        return
    from spikemesh.run.merging import merge as run

    if calibrate is not None:
        check_calibration(inputs if base is None else [*inputs, base], out, calibrate, dtype)
    # The uncalibrated merge goes to a temporary file, so that only the finished model appears at `out`.
    merge_path = out if calibrate is None else out.with_name(f"{out.stem}.{os.getpid()}.uncalibrated.safetensors")
    with show_progress(hidden=as_json) as progress, usage_errors():
        report = run(
            inputs,
            out=merge_path,
            base=base,
            mask_from=mask_from,
            weights=weight,
            aux_from=aux_from,
            shard_bytes=shard_bytes,
            force=force,
            progress=progress,
            **options,
        )
    calibration = None
    if calibrate is not None:
        from spikemesh.run.model_file import calibrate_model_file

        weights = {report.sources[s.content_hash]: float(s.weight) for s in sorted(report.recipe.sources)}
        try:
            if min(weights.values()) < 0:
                raise typer.BadParameter("firing rates cannot be averaged with negative weights. Remove --calibrate.")
            with show_progress(hidden=as_json) as progress:
                calibration = calibrate_model_file(merge_path, weights, calibrate, progress)
            merge_path.replace(out)
        finally:
            merge_path.unlink(missing_ok=True)
        report = replace(report, out=out)
    print_merge_report(report, calibration, as_json=as_json)


def reject_options(options: Mapping[str, object], reason: str) -> None:
    """Raise a usage error that names every option in `options` that is set, so that none is silently ignored."""
    # Turn each key into its flag, such as `no_expand` into `--no-expand`. `tensor_weights` becomes `--tensor-weight`.
    flags = [f"--{name.replace('_', '-').replace('-weights', '-weight')}" for name, value in options.items() if value]
    if flags:
        raise typer.BadParameter(f"{', '.join(flags)}: {reason}")


def replay_merge(
    recipe_file: Path | None,
    merged: Path | None,
    inputs: list[Path],
    search_dir: Path | None,
    spec: OutputSpec,
    *,
    as_json: bool,
) -> None:
    """Repeat a merge and print its report.

    The recipe comes from the checkpoint `merged` if that is given, and otherwise from the TOML file `recipe_file`. The
    recipe's inputs are looked for in `inputs` and `search_dir`. `spec` says where and how to write the output.
    """
    from spikemesh.checkpoint import MergeRecipe, MergeReport, load_recipe, read_recipe_file
    from spikemesh.checkpoint.lora import StackRecipe, StackReport
    from spikemesh.run.merging import replay
    from spikemesh.run.model_file import read_calibrated_names

    if merged is not None and read_calibrated_names(merged):
        raise CheckpointError(
            f"{merged} was calibrated, and its recipe does not record the calibration text. Merge its inputs "
            "again, with --calibrate PATH instead of --replay."
        )
    recipe = load_recipe(merged) if merged is not None else read_recipe_file(recipe_file or Path())
    if not isinstance(recipe, MergeRecipe):
        reject_options(
            {"aux_from": spec.aux_from},
            "not supported for adapters. The config and tokenizer files come from the base model, or from the adapter "
            "with the largest --weight.",
        )
        return_freed_memory()
    if isinstance(recipe, StackRecipe):
        require_base_for({"shard_size": spec.shard_bytes})
    with show_progress(hidden=as_json) as progress, usage_errors():
        search_dirs = [] if search_dir is None else [search_dir]
        report = replay(recipe, inputs, search_dirs=search_dirs, progress=progress, **asdict(spec))
    if isinstance(report, MergeReport):
        print_merge_report(report, as_json=as_json)
    elif isinstance(report, StackReport):
        print_stack_report(report, as_json=as_json)
    else:
        print_adapter_report(report, as_json=as_json)


def treat_termination_as_interrupt() -> None:
    """Handle SIGTERM and SIGHUP like Ctrl-C, so that partial output is cleaned up."""
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signal_number) is signal.SIG_DFL:
            signal.signal(signal_number, signal.default_int_handler)


def check_calibration(inputs: list[Path], out: Path, data: Path, dtype: str | None) -> None:
    """Check before merging that `--calibrate` can work: it needs text, spikemesh models and one float32 output file."""
    require_extras("train", what="--calibrate")
    from spikemesh.checkpoint import open_checkpoint
    from spikemesh.checkpoint.io.destination import require_inputs_kept
    from spikemesh.models import MODEL_KEY
    from spikemesh.train import Corpus

    if out.suffix != ".safetensors":
        raise typer.BadParameter(f"--calibrate needs an output file that ends in .safetensors, got {out}")
    with without_column_option():
        Corpus.load(data)
    for path in inputs:
        with closing(open_checkpoint(path)) as checkpoint:
            require_inputs_kept(out, [checkpoint])
            if MODEL_KEY not in checkpoint.metadata:
                raise CheckpointError(
                    f"{path} is not a spikemesh model, so it cannot be calibrated. Remove --calibrate."
                )
            dtypes = {t.dtype.name.lower() for t in checkpoint.tensors.values() if t.dtype.kind == "float"}
            if (dtypes if dtype in (None, "keep") else {dtype}) != {"f32"}:
                raise typer.BadParameter("thresholds are calibrated in float32, so --calibrate needs --dtype f32")
