"""Generate text from a run's merged model or from a model file. This is `spikemesh.generate` and `watch`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple

from spikemesh.models.loading import SavedModel
from spikemesh.models.spiking.pretrained import SHIPPED_FILE, SHIPPED_PROMPT, find_model

if TYPE_CHECKING:
    from spikemesh.lm.sampling import ModuleSampler
    from spikemesh.lm.train.step import DeviceModel
    from spikemesh.models.spiking.inference.watch import SpikeTrace
    from spikemesh.models.spiking.model.quantization import WeightFormat
    from spikemesh.run.handle import Run

DEFAULT_TEMPERATURE = 0.7


def generate(
    source: str | Path | Run,
    prompt: str | bytes | None = None,
    *,
    num_bytes: int = 200,
    temperature: float = DEFAULT_TEMPERATURE,
    top_k: int = 0,
    top_p: float = 1.0,
    stop: str | Sequence[str] = (),
    seed: int = 0,
    quantize: Literal["int8", "int4"] | None = None,
) -> str:
    """Generate a continuation of `prompt` from a run's merged model, an export or a Hugging Face model.

    The model predicts one token at a time, and stops early if it samples the end-of-text token. The built-in spiking
    model needs neither torch nor `tokenizers`. Any other runs as a torch module, and sees the last `train.seq_len`
    tokens unless it is recurrent or pretrained. At temperature 0, a model of transformers writes the same text as in
    that library. With the other families, the prompt may end in a blank.

    Args:
        source: A `Run`, a run's folder, a model file in safetensors format, an exported folder, a causal language
            model of transformers as a folder or as `"hf:OWNER/NAME"`, or "storybook" for the shipped model.
        prompt: The text to continue. The default is "Once upon a time" for the shipped model, and otherwise empty.
        num_bytes: The maximum number of bytes to generate.
        temperature: The sampling temperature, where 0 is greedy decoding.
        top_k: Sample only from the `top_k` most likely tokens. 0 allows all tokens.
        top_p: Of those tokens, sample only from the smallest set whose total probability reaches `top_p`.
        stop: One or more strings that end generation. The string that ended it is not included in the output.
        seed: The random seed. The same seed gives the same text.
        quantize: `"int8"` or `"int4"` to round a spiking model's weights to 8 or 4 bits. None keeps them in float32.

    Returns:
        The generated text, without the prompt. It ends with a whole character.

    Raises:
        TicketError: If `source` is neither a file nor a run's folder.
        InvalidData: If the file does not contain a spikemesh model.

    Example:
        >>> import spikemesh
        >>> text = spikemesh.generate("runs/mine", "def ", num_bytes=20)
        >>> text == spikemesh.generate(spikemesh.open("runs/mine"), "def ", num_bytes=20)
        True
    """
    from spikemesh.lm.sampling import check_sampling_options

    if quantize not in ("int8", "int4", None):
        raise ValueError(f"quantize must be 'int8', 'int4' or None, got {quantize!r}")
    stops = [text.encode() for text in ((stop,) if isinstance(stop, str) else stop)]
    check_sampling_options(num_bytes=num_bytes, temperature=temperature, top_k=top_k, top_p=top_p, stop=stops)
    prompt_bytes = encode_prompt(prompt, _get_path(source))
    generator = load_generator(SavedModel(_get_path(source)), quantize or "float")
    output = generator.sample(
        prompt_bytes,
        num_bytes=num_bytes,
        temperature=temperature,
        seed=seed,
        top_k=top_k,
        top_p=top_p,
        stop=stops,
    )
    return bytes(output).decode(errors="replace")


class TextGenerator(NamedTuple):
    """A model that is ready to continue one prompt after another."""

    sample: Callable[..., Iterator[int]]
    """See `ModuleSampler.sample`."""
    count_tokens: Callable[[], int]
    """Returns a number that grows by one with each generated token."""


def load_generator(model: SavedModel, weight_format: WeightFormat = "float") -> TextGenerator:
    """Load a model into the C runtime if that computes it, and otherwise into its torch module."""
    from spikemesh.models.spiking.inference import Runtime, sample

    if weight_format == "float" and not model.fits_runtime:
        sampler = make_sampler(model.load_on_cpu(), model.seq_len)
        return TextGenerator(sampler.sample, lambda: sampler.num_sampled_tokens)
    weights = model.read_runtime_weights("quantizing", weight_format)
    session = Runtime(weights, weight_format=weight_format).new_session()
    return TextGenerator(partial(sample, session), lambda: session.statistics.num_steps)


def make_sampler(model: DeviceModel, seq_len: int) -> ModuleSampler:
    """Return the sampler for a torch module that was trained on sequences of `seq_len` tokens."""
    from spikemesh.lm.sampling import ModuleSampler

    if model.family.name != "transformers":
        return ModuleSampler(model, seq_len)
    from spikemesh.models.transformers.sampling import TransformersSampler

    return TransformersSampler(model, seq_len)


def watch(
    source: str | Path | Run,
    prompt: str | bytes | None = None,
    *,
    num_bytes: int = 40,
    temperature: float = DEFAULT_TEMPERATURE,
    seed: int = 0,
) -> SpikeTrace:
    """Record a model's spikes while it reads `prompt` and continues it. `SpikeFigure` draws the result.

    Args:
        source: A `Run`, a run's folder, a model file in safetensors format, or "storybook" for the shipped model.
        prompt: The text to continue. The default is "Once upon a time" for the shipped model, and otherwise empty.
        num_bytes: The maximum number of bytes to generate. 0 records only the prompt.
        temperature: The sampling temperature, where 0 is greedy decoding.
        seed: The random seed. The text is the same as from `generate` with this seed and temperature.

    Returns:
        The text's L tokens, and the events [L, N] of each layer of N neurons, as integers from 0 to `max_event`.

    Raises:
        ValueError: If the prompt and the generated text together exceed 1,000 bytes.
        ModelMismatch: If the model is not the built-in spiking model.
        TicketError: If `source` is neither a file nor a run's folder.
        InvalidData: If the file does not contain a spikemesh model.

    Example:
        >>> import spikemesh
        >>> trace = spikemesh.watch("runs/mine", "def ", num_bytes=20)
        >>> all(len(spikes) == len(trace.tokens) for spikes in trace.spikes.values())
        True
    """
    from spikemesh.lm.sampling import check_sampling_options
    from spikemesh.models.spiking.inference.watch import check_length
    from spikemesh.models.spiking.inference.watch import watch as record

    prompt_bytes = encode_prompt(prompt, _get_path(source))
    check_sampling_options(num_bytes=num_bytes, temperature=temperature)
    check_length(prompt_bytes, num_bytes)
    weights = SavedModel(_get_path(source)).read_runtime_weights("watching spikes")
    return record(weights, prompt_bytes, num_bytes=num_bytes, temperature=temperature, seed=seed)


def encode_prompt(prompt: str | bytes | None, source: Path) -> bytes:
    """Return a prompt as bytes. None gives the default for the model at `source`. Raise `TypeError` for other types."""
    if prompt is None:
        prompt = SHIPPED_PROMPT if find_model(source) == SHIPPED_FILE else ""
    if not isinstance(prompt, str | bytes):
        raise TypeError(f"expected one prompt as str or bytes, got {type(prompt).__name__}")
    return prompt.encode() if isinstance(prompt, str) else prompt


def _get_path(source: str | Path | Run) -> Path:
    return Path(source) if isinstance(source, str | Path) else source.path
