"""`spikemesh merge`: merge checkpoints into one.

Most of this file declares options. The work is done by `models.spiking.merging`, which is `checkpoint.merge` with added
support for spikemesh's own model files. In this module, a *weight* is an input's merge coefficient, not a model
parameter.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any

import typer

from spikemesh.kernels.merge.methods import METHODS, SUMMARIES
from spikemesh.models.spiking.pretrained import find_model
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.render.merge import print_dry_run, print_merge_report
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.system.process import treat_termination_as_interrupt

UNITS = {"": 1, "B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}

# Section headings in `--help`.
OUTPUT = "Output"
METHOD = "Merge method"
TENSORS = "Individual tensors"
EARLIER = "Previous merges"


def _describe_methods() -> str:
    """Return the help of `--method`."""
    summaries = " ".join(f"`{name}`: {SUMMARIES[method]}." for name, method in METHODS.items())
    return (
        f"How to combine the inputs' values of each parameter. {summaries} "
        "`task-arithmetic`: another name for `sum` with --base. Default: active-mean."
    )


def parse_size(text: str) -> int:
    """Parse a size with a decimal unit, such as "5GB", into bytes."""
    match = re.fullmatch(r"(\d{1,15}(?:\.\d{1,15})?)\s*([KMGT]?B)?", text.strip().upper())
    size = 0
    if match is not None:
        number, unit = match.groups(default="")
        size = int(float(number) * UNITS[unit])
    if size <= 0:
        raise typer.BadParameter(f"expected a size such as 5GB or 500MB, got {text!r}")
    return size


def _option(section: str, text: str, *flags: str) -> Any:
    """Declare an option with the help `text`, listed under the heading `section`."""
    return typer.Option(*flags, help=text, rich_help_panel=section)


def merge(
    inputs: Annotated[
        list[Path],
        typer.Argument(
            metavar="INPUTS...",
            help="Checkpoints: .safetensors, .pt, .bin or .index.json files, folders, hf:OWNER/NAME, or `storybook` "
            "for the shipped model.",
        ),
    ],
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
            "Copy the config and tokenizer files from this folder. By default, they come from one input that has all "
            "tensors of the output.",
        ),
    ] = None,
    force: Annotated[bool, _option(OUTPUT, "Replace an existing checkpoint at --out.", "--force")] = False,
    dry_run: Annotated[bool, _option(OUTPUT, "Print the merge plan without writing anything.", "--dry-run")] = False,
    as_json: Annotated[bool, _option(OUTPUT, "Print the report as JSON.", "--json")] = False,
    method: Annotated[str | None, _option(METHOD, _describe_methods())] = None,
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
    density: Annotated[
        float | None,
        _option(
            METHOD,
            "Prune each merged weight matrix to this fraction of its largest values, such as 0.2. Inputs that were "
            "pruned with different masks otherwise give a denser result.",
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
    strip_prefix: Annotated[
        list[str] | None,
        _option(
            TENSORS,
            "Remove this prefix, such as `module.`, from the tensor names of all files, so that they match. The output "
            "has the shortened names. Repeat the option for several prefixes.",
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
    keep_unmatched: Annotated[
        bool,
        _option(
            TENSORS,
            "Keep all tensors even if each input lacks some tensors of the others, such as different heads. By "
            "default, one input or the --base model must have every tensor.",
            "--keep-unmatched",
        ),
    ] = False,
    source: Annotated[
        list[Path] | None,
        _option(
            EARLIER,
            "An original checkpoint of an input that is itself the output of a merge. Such an input is replaced by its "
            "originals, so pass this option once for each of them.",
        ),
    ] = None,
    no_expand: Annotated[
        bool,
        _option(
            EARLIER,
            "Treat an input that is itself the output of a merge as an ordinary checkpoint. By default, such an input "
            "is replaced by the original checkpoints that it was merged from, which must be passed with --source.",
            "--no-expand",
        ),
    ] = False,
    weight_per_source: Annotated[
        bool,
        _option(
            EARLIER,
            "If an input is itself the output of a merge, give its full --weight to each of the original checkpoints "
            "that it was merged from. By default, the --weight is divided among those checkpoints.",
            "--weight-per-source",
        ),
    ] = False,
) -> None:
    """Merge checkpoints.

    The output stays byte-identical if you reorder the inputs, list an input twice, or merge some inputs first and then
    merge that result with the rest. The default method averages only nonzero values, so a parameter that is nonzero in
    just one input keeps its value. The inputs are read piece by piece, so they do not have to fit in memory.

    For LoRA adapters, use PEFT. For models with different vocabularies, use mergekit.
    """
    treat_termination_as_interrupt()  # Partial output is then cleaned up.
    shard_bytes = None if shard_size is None else parse_size(shard_size)
    inputs = [find_model(path) for path in inputs]
    arguments: dict[str, Any] = {  # A dry run takes these too.
        "out": out,
        "sources": [find_model(path) for path in source or ()],
        "base": base and find_model(base),
        "mask_from": mask_from,
        "weights": weight,
        "aux_from": aux_from,
        "method": method,
        "dtype": dtype,
        "density": density,
        "no_expand": no_expand,
        "weight_per_source": weight_per_source,
        "strip_prefix": strip_prefix or (),
        "exclude": exclude or (),
        "take": take or (),
        "integers": integers,
        "allow_non_finite": allow_non_finite,
        "keep_unmatched": keep_unmatched,
    }
    from spikemesh.checkpoint import check_destination
    from spikemesh.checkpoint.plan.weights import to_fraction
    from spikemesh.models.spiking import merging

    with usage_errors("--weight"):
        has_weight = any(to_fraction(text, signed=True) != 1 for text in weight or ())
    is_scaled = len(inputs) == 1 and base is not None and has_weight
    if is_scaled and method not in ("sum", "task-arithmetic"):
        raise typer.BadParameter(
            "weights are relative for this method, so weighting a single input has no effect. To scale the input's "
            "difference from --base, use --method sum.",
            param_hint="--weight",
        )
    if dry_run:
        with show_progress(hidden=as_json) as progress, usage_errors():
            plan = merging.preview(inputs, progress=progress, **arguments)
        check_destination(out, force=True)
        print_dry_run(plan, as_json=as_json)
    else:
        with show_progress(hidden=as_json) as progress, usage_errors():
            report = merging.merge(inputs, shard_bytes=shard_bytes, force=force, progress=progress, **arguments)
        print_merge_report(report, as_json=as_json)
