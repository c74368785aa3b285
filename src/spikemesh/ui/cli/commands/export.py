"""`spikemesh export`: save a model as safetensors or as a Hugging Face folder.

There are three paths. A spiking model becomes one model file or, with `--format hf`, a folder for transformers. The run
of another family becomes the folder that this family writes. A run that is trained with `spikemesh.attach` becomes a
state dict or a LoRA adapter. A run's genesis says which kind of model it has. Each export gets a model card.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from spikemesh.models.loading import ARCHITECTURE, SavedModel, find_source_run
from spikemesh.ui.cli.options import COLUMN_HELP, MODEL_ARGUMENT, join_columns, require_new_file
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.files.atomic import write_file_atomic
from spikemesh.utils.files.lock import is_locked
from spikemesh.utils.files.os_errors import check_can_make_folder
from spikemesh.utils.units import format_bytes, format_count, format_model_size

if TYPE_CHECKING:
    from spikemesh.models.card import Description
    from spikemesh.models.task_scores import TaskScore
    from spikemesh.run.folder import RunFolder
    from spikemesh.run.merged_weights import MergedWeights

# Other commands suggest an export without `--out`, because they cannot tell whether it will be a file or a folder.
DEFAULT_FILE = Path("model.safetensors")
DEFAULT_FOLDER = Path("my-model")


def export(
    source: Annotated[Path, MODEL_ARGUMENT],
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            "-o",
            help="A .safetensors file, or a folder for --format hf, another family or LoRA.",
            show_default=f"{DEFAULT_FILE} or {DEFAULT_FOLDER}",
        ),
    ] = None,
    file_format: Annotated[
        Literal["safetensors", "hf"],
        typer.Option(
            "--format",
            help="`safetensors`: a model file. `hf`: a folder that Hugging Face transformers loads without spikemesh.",
        ),
    ] = "safetensors",
    quantize: Annotated[
        Literal["none", "int8", "int4"],
        typer.Option(help="Store the weights in 8 or 4 bits, with one scale per neuron, not in float32."),
    ] = "none",
    dense: Annotated[
        bool,
        typer.Option(
            "--dense",
            help="Write full float32 matrices for other tools, with zeros where there is no synapse. By default, the "
            "file holds only the trainable parameters.",
        ),
    ] = False,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="DATASET", help="For a folder: measure the loss for the model card on this text, as `eval` does."
        ),
    ] = None,
    column: Annotated[list[str] | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    license: Annotated[
        str | None, typer.Option(help="The license that the model card names.", show_default="that of `site --license`")
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the output if it exists.")] = False,
) -> None:
    """Export a model as safetensors, or for Hugging Face transformers.

    A run from `init --model` is exported as a folder with its weights, config and tokenizer. A run that is trained with
    `spikemesh.attach` is exported as a float32 state dict, or as a PEFT adapter if it trains LoRA. A folder has
    a model card in README.md, and a file NAME.safetensors has one beside it in NAME.card.md.

    \b
    Examples:
      spikemesh export my-run
      spikemesh export my-run -o model-int8.safetensors --quantize int8
      spikemesh export my-run -o my-model --format hf --data test.txt
    """
    if quantize != "none" and (dense or file_format != "safetensors"):
        raise typer.BadParameter("dense files and Hugging Face folders are always float32", param_hint="--quantize")
    if dense and file_format != "safetensors":
        raise typer.BadParameter("applies only to --format safetensors", param_hint="--dense")
    from spikemesh.lm.registry import has_family

    folder = find_source_run(source)
    family_name = ARCHITECTURE if folder is None else folder.read_genesis().architecture
    is_attached = folder is not None and not has_family(folder.read_genesis())
    if data is not None and file_format != "hf" and (is_attached or family_name == ARCHITECTURE):
        raise typer.BadParameter("applies only to --format hf, and to runs from `init --model`", param_hint="--data")
    if folder is not None and is_attached:
        if file_format != "safetensors" or quantize != "none":
            raise typer.BadParameter(
                f"{source} is trained with `spikemesh.attach`, so it can be exported only as float32 safetensors. "
                "Omit --format and --quantize"
            )
        return _export_attached(folder, source, out, license, force=force)
    columns = join_columns(column) or "text"
    if family_name != ARCHITECTURE:
        if dense or quantize != "none":
            raise typer.BadParameter("--quantize and --dense apply only to the built-in spiking model")
        if file_format == "hf" and family_name != "transformers":
            raise typer.BadParameter("transformers has no code for this run's model. Omit --format")
        return _export_family(source, out or DEFAULT_FOLDER, data, columns, license, force=force)
    if file_format == "hf":
        return _export_hf(source, out or DEFAULT_FOLDER, data, columns, license, force=force)
    out = out or DEFAULT_FILE
    _check_suffix(out)
    require_new_file(out, force=force)
    from spikemesh.models.card import CARD_SUFFIX
    from spikemesh.models.spiking.export.card import describe_spiking_model
    from spikemesh.models.spiking.model import write_model_file
    from spikemesh.models.task_scores import read_scores

    with show_progress() as progress:
        progress.begin(f"reading {source.name}", 0)
        model = SavedModel(source)
        weights = model.read_runtime_weights("a model file")
        size = format_model_size(weights.config.layout.num_parameters, weights.config.layout.num_weights)
        progress.begin(f"writing {out.name}", 0)
        if not dense:
            weights = weights.quantize("float" if quantize == "none" else quantize)
        write_model_file(out, weights, dense=dense)
    contents = "dense matrices" if dense else "the trainable parameters"
    number_format = "float32" if quantize == "none" else quantize
    print(f"{out}: {contents} in {number_format}.")
    print(f"{size}, {format_bytes(out.stat().st_size)}")
    if folder is not None:
        description = describe_spiking_model(weights.config, for_transformers=False)
        scores = read_scores(folder, model.merged.digest) if quantize == "none" else []
        _write_card(out.with_suffix(CARD_SUFFIX), description, folder, model.merged, license, scores)
        _print_updates(source, model.merged.num_updates)


def _export_family(source: Path, out: Path, data: str | None, column: str, license: str | None, *, force: bool) -> None:
    from spikemesh.models.export import export_folder

    model = SavedModel(source)
    with show_progress() as progress:
        export_folder(model, out, data=data, column=column, license=license, force=force, progress=progress)
    print(f"{out}: {', '.join(sorted(path.name for path in out.iterdir()))}")
    _print_updates(source, model.merged.num_updates)


def _export_hf(source: Path, out: Path, data: str | None, column: str, license: str | None, *, force: bool) -> None:
    from spikemesh.models.spiking.export.export import export_hf

    with show_progress() as progress:
        result = export_hf(source, out, data=data, column=column, license=license, force=force, progress=progress)
    size = format_bytes(sum(path.stat().st_size for path in out.iterdir()))
    print(f"{out}: a Hugging Face model, {size}. Load it with trust_remote_code=True.")
    if result is None:
        print("the model card has no loss. To measure one, pass --data with held-out text")
    else:
        print(f"the model card reports {result.bits_per_byte:.4f} bits per byte on {result.num_bytes:,} bytes")


def _write_card(
    path: Path,
    model: Description,
    folder: RunFolder,
    run: MergedWeights,
    license: str | None,
    scores: Sequence[TaskScore] = (),
) -> None:
    from spikemesh.models.card import find_license, render_card
    from spikemesh.models.task_scores import add_to_card

    write_file_atomic(path, add_to_card(render_card(model, run, find_license(folder, license)), scores).encode())
    print(f"{path}: the model card")


def _print_updates(source: Path, num_updates: int) -> None:
    note = ". The node is running, so more may follow" if source.is_dir() and is_locked(source) else ""
    print(f"the model has {format_count(num_updates, 'update')}{note}")


def _check_suffix(out: Path) -> None:
    """Require the suffix .safetensors, because other tools choose their loader by it."""
    if out.suffix.lower() != ".safetensors":
        message = f"expected a .safetensors file, got {out}. Name it {out.stem or 'model'}.safetensors"
        raise typer.BadParameter(message, param_hint="--out")


def _export_attached(folder: RunFolder, source: Path, out: Path | None, license: str | None, *, force: bool) -> None:
    from spikemesh.diloco.attached_model import ADAPTER_WEIGHTS, export_adapter, export_state_dict
    from spikemesh.models.card import CARD_NAME, CARD_SUFFIX, Description
    from spikemesh.run.merged_weights import read_merged_weights

    # An attached run has a model configuration only if it trains a LoRA adapter.
    if folder.read_genesis().model:
        out = out or DEFAULT_FOLDER
        if out.is_file() or out.suffix[1:].isalpha():
            raise typer.BadParameter("a LoRA adapter is a folder. Pass a name such as adapter/", param_hint="--out")
        if out.exists():
            require_new_file(out / ADAPTER_WEIGHTS, force=force)
            require_new_file(out / CARD_NAME, force=force)
        check_can_make_folder(out)
        merged = read_merged_weights(source)
        notes = export_adapter(folder, merged, out)
        print(f"{out}: a LoRA adapter for PeftModel.from_pretrained.")
        description = Description("A LoRA adapter for `PeftModel.from_pretrained`.", metadata={"library_name": "peft"})
        _write_card(out / CARD_NAME, description, folder, merged, license)
    else:
        out = out or DEFAULT_FILE
        _check_suffix(out)
        require_new_file(out, force=force)
        merged = read_merged_weights(source)
        notes = export_state_dict(folder, merged, out)
        print(f"{out}: the state dict in float32, {format_bytes(out.stat().st_size)}.")
        description = Description("The state dict of a torch module, whose code the run's organizer has.")
        _write_card(out.with_suffix(CARD_SUFFIX), description, folder, merged, license)
    for note in notes:
        print(note)
    _print_updates(source, merged.num_updates)
