"""`spikemesh export`: save a model as safetensors or as a Neuromorphic Intermediate Representation (NIR) graph."""

from __future__ import annotations

import io
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from spikemesh.cli.options import FORCE_OPTION, MODEL_ARGUMENT, require_new_file
from spikemesh.codec import write_tensors
from spikemesh.files import write_file_atomic
from spikemesh.report.progress import show_progress
from spikemesh.run.model_file import Tensors, read_model

if TYPE_CHECKING:
    from spikemesh.models import ModelConfig


class Format(StrEnum):
    SAFETENSORS = "safetensors"
    NIR = "nir"
    NIR_CORE = "nir-core"


CONTENTS = {
    Format.SAFETENSORS: "dense weights, with zeros where there is no synapse. The metadata holds the model config",
    Format.NIR: (
        "the whole model. The input is one byte, as a spike on one of 256 channels, and the output is the logits of "
        "the next byte. If the model's neurons can spike several times per byte, simulate two time steps per byte, "
        "and feed the input only in the first. The surrogate gradient is omitted, because only training needs it"
    ),
    Format.NIR_CORE: (
        "only the spiking layers, which turn input currents into spikes. The embedding, the spike delays and the "
        "output layer are omitted, because most simulators cannot load them. To get the omitted weights, export with "
        "--format safetensors"
    ),
}
"""What each format contains, printed after the export."""


def export(
    source: Annotated[Path, MODEL_ARGUMENT],
    out: Annotated[Path, typer.Option("--out", "-o", help="Output file.")],
    file_format: Annotated[
        Format,
        typer.Option(
            "--format",
            help="`safetensors`: dense weight tensors. `nir`: the whole model in the NIR format. `nir-core`: only the "
            "spiking layers in the NIR format, without the embedding and the output layer. `nir-core` uses only basic "
            "operations, so more simulators can load it, including SpikingJelly.",
        ),
    ] = Format.SAFETENSORS,
    force: Annotated[bool, FORCE_OPTION] = False,
) -> None:
    """Export a model as safetensors or for a spiking network simulator.

    Simulators load the Neuromorphic Intermediate Representation (NIR), a standard file format for spiking neural
    networks.

    \b
    Examples:
      spikemesh export my-run -o model.safetensors
      spikemesh export my-run -o model.nir --format nir
    """
    require_new_file(out, force=force)
    with show_progress() as progress:
        progress.begin(f"reading {source.name}", 0)
        config, tensors = read_model(source)
        progress.begin(f"writing {out.name}", 0)
        write_file_atomic(out, _serialize(file_format, config, tensors))
    print(f"{out}: {CONTENTS[file_format]}.")


def _serialize(file_format: Format, config: ModelConfig, tensors: Tensors) -> bytes:
    from spikemesh.models import build_model_metadata

    if file_format is Format.SAFETENSORS:
        return write_tensors(tensors, build_model_metadata(config))
    from spikemesh.models.nir import to_nir_core, to_nir_graph

    graph = (to_nir_core if file_format is Format.NIR_CORE else to_nir_graph)(config, tensors)
    import nir  # Safe to import: building the graph above fails with a clear error if `nir` is not installed.

    data = io.BytesIO()
    nir.write(data, graph)
    return data.getvalue()
