"""Describe the spiking model for its model card."""

from __future__ import annotations

from spikemesh.models.card import Description
from spikemesh.models.spiking.model import ModelConfig

USAGE = """\
The model needs only torch and transformers. Its code is in this folder.

```python
from transformers import pipeline

generator = pipeline("text-generation", "PATH_OR_REPOSITORY", trust_remote_code=True)
print(generator("The", max_new_tokens=200)[0]["generated_text"])
```

The model has a recurrent state of fixed size, so it has no context limit. Generation stops at the end-of-text token.
End a prompt with a whole word, because a blank belongs to the next token.

transformers cannot train this model. To continue its training, run `spikemesh init NEW_RUN --from MODEL`. To run it
without its code, use `spikemesh generate MODEL`. `MODEL` is this folder or `hf:OWNER/NAME`."""


def describe_spiking_model(config: ModelConfig, *, for_transformers: bool) -> Description:
    summary = (
        f"A spiking language model with {config.layout.num_parameters:,} trainable parameters, and a byte-level BPE "
        f"tokenizer of {len(config.tokenizer):,} tokens. It only continues text, and is not tuned to follow "
        "instructions or to be safe."
    )
    metadata = {"pipeline_tag": "text-generation", "tags": ["spikemesh", "spiking-neural-network"]}
    if not for_transformers:
        return Description(summary, ["## Use", "`spikemesh generate FILE` samples text from the model."], metadata)
    return Description(summary, ["## Use", USAGE], {"library_name": "transformers", **metadata})
