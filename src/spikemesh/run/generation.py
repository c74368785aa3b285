"""Generate text from a run's merged model or from a model file. This is `spikemesh.generate` and `watch`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from spikemesh.inference import Datastore
    from spikemesh.inference.watch import SpikeTrace
    from spikemesh.run.handle import Run


def generate(
    source: str | Path | Run,
    prompt: str | bytes = "def ",
    *,
    num_bytes: int = 200,
    temperature: float | None = None,
    top_k: int = 0,
    top_p: float = 1.0,
    stop: str | Sequence[str] = (),
    seed: int = 0,
    quantize: Literal["int8", "int4"] | None = None,
    datastore: str | Path | Datastore | None = None,
) -> str:
    """Generate a continuation of `prompt` from a run's merged model or from a model file.

    The model predicts one byte at a time. If spikemesh's C++ kernels are installed, generation does not import torch.

    Args:
        source: A `Run`, a run's folder, or a model file in safetensors format.
        prompt: The text to continue.
        num_bytes: The maximum number of bytes to generate.
        temperature: The sampling temperature, where 0 is greedy decoding. The default is 0.7, or 0.2 with a datastore.
        top_k: Sample only from the `top_k` most likely bytes. 0 allows all bytes.
        top_p: Of those bytes, sample only from the smallest set whose total probability reaches `top_p`.
        stop: One or more strings that end generation. The string that ended it is not included in the output.
        seed: The random seed. The same seed gives the same text.
        quantize: `"int8"` or `"int4"` to round the weights to 8 or 4 bits. None keeps them in float32.
        datastore: A text file or a folder of text to retrieve from. At each step, the latest bytes of the text so far
            are looked up in the datastore. Bytes that follow a match in the datastore become more likely. Indexing is
            slow, so for repeated calls build a `spikemesh.inference.Datastore(text_bytes)` once and pass that.

    Returns:
        The generated text, without the prompt. Invalid UTF-8 is replaced with U+FFFD.

    Raises:
        TicketError: If `source` is neither a file nor a run's folder.
        InvalidData: If the file does not contain a spikemesh model.

    Example:
        >>> import spikemesh
        >>> text = spikemesh.generate("runs/mine", "def ", num_bytes=20)
        >>> text == spikemesh.generate(spikemesh.open("runs/mine"), "def ", num_bytes=20)
        True
    """
    from spikemesh.inference import sample
    from spikemesh.run.model_file import build_datastore, get_default_temperature, make_inference_model, read_model
    from spikemesh.train import Corpus

    if quantize not in ("int8", "int4", None):
        raise ValueError(f"quantize must be 'int8', 'int4' or None, got {quantize!r}")
    model = make_inference_model(*read_model(_get_path(source), quantize or "float"), quantize or "float")
    if temperature is None:
        temperature = get_default_temperature(has_datastore=datastore is not None)
    prompt_bytes = prompt.encode() if isinstance(prompt, str) else prompt
    output = sample(
        model,
        prompt_bytes,
        num_bytes=num_bytes,
        temperature=temperature,
        seed=seed,
        top_k=top_k,
        top_p=top_p,
        stop=[text.encode() for text in ((stop,) if isinstance(stop, str) else stop)],
        datastore=build_datastore(Corpus.load(datastore)) if isinstance(datastore, str | Path) else datastore,
    )
    return bytes(output).decode(errors="replace")


def watch(
    source: str | Path | Run,
    prompt: str | bytes = "def ",
    *,
    num_bytes: int = 40,
    temperature: float = 0.7,
    seed: int = 0,
) -> SpikeTrace:
    """Record a model's spikes while it reads `prompt` and continues it. `SpikeFigure` draws the result.

    Args:
        source: A `Run`, a run's folder, or a model file in safetensors format.
        prompt: The text to continue.
        num_bytes: The number of bytes to generate. 0 records only the prompt.
        temperature: The sampling temperature, where 0 is greedy decoding.
        seed: The random seed. The text is the same as from `generate` with this seed and temperature.

    Returns:
        The text of L bytes, and the spike counts [L, N] of each layer of N neurons.

    Raises:
        ValueError: If the prompt and the generated text together exceed 1,000 bytes.
        TicketError: If `source` is neither a file nor a run's folder.
        InvalidData: If the file does not contain a spikemesh model.

    Example:
        >>> import spikemesh
        >>> trace = spikemesh.watch("runs/mine", "def ", num_bytes=20)
        >>> {len(spikes) for spikes in trace.spikes.values()}
        {24}
    """
    from spikemesh.inference.watch import watch as record
    from spikemesh.run.model_file import read_model

    prompt_bytes = prompt.encode() if isinstance(prompt, str) else prompt
    return record(*read_model(_get_path(source)), prompt_bytes, num_bytes=num_bytes, temperature=temperature, seed=seed)


def _get_path(source: str | Path | Run) -> Path:
    return Path(source) if isinstance(source, str | Path) else source.path
