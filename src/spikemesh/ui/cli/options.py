"""Options shared by several subcommands. They are validated before anything is written or sent."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import typer

from spikemesh.errors import CheckpointError
from spikemesh.lm.presets import PRESET_NAMES, parse_overrides, with_budget
from spikemesh.run.config import parsing
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.utils.addresses import check_relay
from spikemesh.utils.files.os_errors import check_writable


def check_threads(num_threads: int | None) -> int | None:
    """Reject more threads than CPU cores. Extra threads only slow training down, and huge counts hang the machine."""
    num_cores = os.cpu_count() or 1
    if num_threads is not None and not 0 <= num_threads <= num_cores:
        raise typer.BadParameter(
            f"expected 1 to {num_cores} (the number of CPU cores), or 0 to let torch decide, got {num_threads}"
        )
    return num_threads


def check_run_name(name: str | None) -> str | None:
    with usage_errors():
        return None if name is None else parsing.check_run_name(name)


def parse_preset_overrides(assignments: list[str] | None, tokens: str | None) -> Mapping[str, object]:
    """Validate `--set` and `--tokens`, and return the values that replace a preset's."""
    with usage_errors("--set"):
        values = parse_overrides(assignments or ())
    with usage_errors("--tokens"):
        return with_budget(values, None if tokens is None else parsing.parse_tokens(tokens))


def require_new_file(out: Path, *, force: bool) -> None:
    """Refuse an `out` that exists or cannot be written. With `force`, an existing file is allowed."""
    if out.is_dir() or (out.exists() and not force):
        raise CheckpointError(f"{out} already exists. Choose another name, or use --force to overwrite a file.")
    check_writable(out)


def parse_node_options(assignments: list[str] | None) -> dict[str, Any]:
    """Validate the values of a `--set` that changes a node's options."""
    from spikemesh.run.config.node_config import parse_options  # It is slow to import, and `status` does without.

    with usage_errors("--set"):
        options = parse_options(assignments or ())
    check_threads(options.get("threads"))
    return options


def join_columns(columns: list[str] | None) -> str | None:
    """Return the values of a repeated `--column` in the form of the option `column`."""
    return ",".join(columns) if columns else None


DATA_FORMATS_HELP = (
    "Give a file or a folder of files. Supported files are UTF-8 text (plain, .gz or .zst), such as source code, and "
    "tables (.jsonl, .json, .csv, .tsv, .parquet or .arrow). "
    "hf:OWNER/NAME[:CONFIG[:SPLIT]] streams a Hugging Face dataset. An HTTPS or public S3 URL may have a range of "
    'numbers, as in "https://example.org/part-{000..031}.parquet", with the quotes.'
)

COLUMN_HELP = "Column of a table that holds the text or the chat turns. Repeat it for a prompt and its answer."
ACCEPT_DATA_OPTION = typer.Option(
    "--accept-data", help="Use the dataset although it looks like a mistake, such as a list of URLs."
)

LINK_OPTION = typer.Option(
    metavar="DOWN/UP", help="An aggregator's download and upload speeds in Mbit/s. Default: 100/20."
)
MONTHLY_GB_OPTION = typer.Option(
    metavar="GB",
    help="The most that an aggregator may move per month, in both directions together. Rounds become long enough for "
    "the expected guests, and further guests wait. Default: no limit.",
)

FOLDER_ARGUMENT: Any = typer.Argument(
    metavar="FOLDER", help="The node's folder, created by `spikemesh init` or `spikemesh join`."
)
NODE_ARGUMENT: Any = typer.Argument(
    metavar="[FOLDER]", help="The node's folder. Default: the one that `spikemesh join TICKET` has chosen."
)
NODES_ARGUMENT: Any = typer.Argument(
    metavar="[FOLDER]...",
    help="The node's folder, or several to compare. Default: the one that `spikemesh join TICKET` has chosen.",
)
MODEL_HELP = (
    "A node's folder to use its current model, a restore point, a model file, an exported folder, any causal language "
    "model of Hugging Face transformers as a folder or as hf:OWNER/NAME, or `storybook` for the shipped model."
)
MODEL_ARGUMENT: Any = typer.Argument(metavar="MODEL", help=MODEL_HELP)
JSON_OPTION = typer.Option("--json", help="Print the result as JSON.")
APPLY_AT_OPTION = typer.Option(
    metavar="URL", help="Where the volunteers of a public run should post their codes, such as a forum's thread."
)
YES_OPTION = typer.Option("--yes", "-y", help="Do not ask for confirmation.")
OUTDATED_OPTION = typer.Option(
    "--force", help="Continue although this node lacks the result of a command that you gave on another machine."
)
EVAL_DATA_HELP = (
    "Private text on which an aggregator screens guests' updates, and on which `spikemesh admin` measures the "
    "loss. Default: random parts of the dataset."
)


PRESET_HELP = (
    "A preset sets the model size and the training hyperparameters. Give the path of a TOML file or one of these "
    f"names: {', '.join(PRESET_NAMES)}. `tiny` trains in seconds and is meant for testing. `nano` trains in minutes "
    "on a CPU. The `dense-` presets suit a GPU, and are named after their trainable parameters. In the `sparse-` "
    "presets, most weights are always zero. `spikemesh plan --preset NAME` shows what a preset needs."
)


def complete_device() -> list[str]:
    return ["auto", "cpu", "cuda", "xpu", "mps"]


def complete_preset() -> list[str]:
    """Return the preset names for shell completion. If none of them matches, the shell completes a file name."""
    return [*PRESET_NAMES]


FAMILY_OPTION = typer.Option(
    "--model",
    metavar="MODEL",
    help="The model: hf:OWNER/NAME or a local folder of Hugging Face transformers, a Python file that defines a model "
    "family, or the name of an installed family. Default: spiking.",
)
RUN_NAME_OPTION = typer.Option(help="Display name of the run. Default: spikemesh.", callback=check_run_name)
LIKE_OPTION = typer.Option(
    metavar="TRIAL",
    help="Take the model, the dataset, the settings and the seed of a folder from `spikemesh train`, but not its "
    "trained weights. Other options replace these.",
)
SET_OPTION = typer.Option(
    "--set", metavar="NAME=VALUE", help="Override a preset value, such as model.d_model=256. Can be repeated."
)


BUCKET_HELP = (
    "Shared storage (a bucket) through which nodes can also exchange weight updates. Give a path on a shared disk, or "
    "a URL such as s3://name/folder. Can be repeated."
)


RELAY_HELP = (
    "Server through which peers meet if they cannot connect directly. Can be repeated. Pass none to turn relays off, "
    "or public for the public relays of the iroh project."
)


def parse_relays(values: list[str] | None) -> str | None:
    """Validate the values of `--relay`, and return them in the form in which they are saved."""
    with usage_errors("--relay"):
        return check_relay(",".join(values)) if values else None


def parse_bucket_urls(urls: list[str] | None) -> tuple[str, ...]:
    """Validate the values of `--bucket` and make local paths absolute."""
    with usage_errors("--bucket"):
        return parsing.normalize_bucket_urls(urls or ())
