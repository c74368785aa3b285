"""Write the model card of an export, as Markdown with the YAML front matter that the Hugging Face Hub reads."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import NamedTuple

from spikemesh import __version__
from spikemesh.lm.evaluation import Evaluation
from spikemesh.lm.model import ModelWeights
from spikemesh.run.admin.history import list_members
from spikemesh.run.merged_weights import MergedWeights
from spikemesh.swarm.codec import compute_run_id

KEY_DIGITS = 16
"""The number of hex digits that the card shows of a worker's public key."""
SAFE_PUNCTUATION = " !#$%'()*+,-./:;=?@_~"
"""Characters that can neither end a code span or a table cell nor start an HTML tag or a link."""

USAGE = """\
## Use

The model needs only torch and transformers. Its code is in this folder.

```python
from transformers import pipeline

generator = pipeline("text-generation", "PATH_OR_REPOSITORY", trust_remote_code=True)
print(generator("The", max_new_tokens=200)[0]["generated_text"])
```

The model has a recurrent state of fixed size, so it has no context limit. Generation stops at the end-of-text token.
End a prompt with a whole word, because a blank belongs to the next token. This export cannot be fine-tuned."""


class Measurement(NamedTuple):
    """A model's loss, and the name of the dataset on which it was measured."""

    dataset: str
    evaluation: Evaluation


def render_card(weights: ModelWeights, run: MergedWeights | None, measurement: Measurement | None) -> str:
    """Return the text of `README.md`. `run` is None for a model that comes from a file."""
    title = "spikemesh model" if run is None else _sanitize(run.genesis.name)
    summary = (
        f"A spiking language model with {weights.config.layout.num_parameters:,} trainable parameters, and a "
        f"byte-level BPE tokenizer of {len(weights.config.tokenizer):,} tokens. Exported by spikemesh {__version__}."
    )
    sections = [
        "\n".join(["---", *_iter_front_matter(title, measurement), "---"]),
        f"# `{title}`",
        summary,
        USAGE,
        "## Evaluation",
        _describe_measurement(measurement),
        "## Training",
        "The model was exported from a file, which does not record its run." if run is None else _describe_run(run),
    ]
    return "\n\n".join(sections) + "\n"


def _sanitize(name: str) -> str:
    """Make an untrusted name safe inside a code span, by replacing unsafe characters with U+FFFD."""
    return "".join(char if char.isalnum() or char in SAFE_PUNCTUATION else "\ufffd" for char in name).strip() or "-"


def _iter_front_matter(title: str, measurement: Measurement | None) -> Iterator[str]:
    fields: dict[str, object] = {
        "library_name": "transformers",
        "pipeline_tag": "text-generation",
        "tags": ["spikemesh", "spiking-neural-network"],
    }
    if measurement is not None:
        dataset = _sanitize(measurement.dataset)
        result = {
            "task": {"type": "text-generation"},
            "dataset": {"name": dataset, "type": dataset},
            "metrics": [{"type": "bits_per_byte", "value": round(measurement.evaluation.bits_per_byte, 4)}],
        }
        fields["model-index"] = [{"name": title, "results": [result]}]
    return (f"{key}: {json.dumps(value, ensure_ascii=False)}" for key, value in fields.items())  # JSON is valid YAML.


def _describe_measurement(measurement: Measurement | None) -> str:
    command = "`spikemesh eval MODEL --data DATA`"
    if measurement is None:
        return f"The loss was not measured. {command} measures it."
    dataset, result = measurement
    return (
        "| dataset | documents | bytes | loss (bits per byte) |\n|---|--:|--:|--:|\n"
        f"| `{_sanitize(dataset)}` | {result.num_documents:,} | {result.num_bytes:,} | {result.bits_per_byte:.4f} |\n\n"
        f"These weights were scored as by {command}: each document starts from the end-of-text token, and the state is "
        "carried to its end. Overlap with the training data was not checked."
    )


def _describe_run(run: MergedWeights) -> str:
    lines = [
        f"- Run ID: `{compute_run_id(run.genesis).hex()}`",
        f"- Digest: `{run.digest.hex()}`",
        f"- Updates: {run.num_updates:,}",
    ]
    if workers := [member for member in list_members(run.records) if member.num_updates]:
        lines += [
            "\nWorkers choose their own names and report their own token counts.\n",
            "| worker | key | updates | tokens |\n|---|---|--:|--:|",
            *(
                f"| `{_sanitize(m.name)}` | `{m.key[:KEY_DIGITS]}` | {m.num_updates:,} | {m.num_tokens:,} |"
                for m in workers
            ),
        ]
    return "\n".join(lines)
