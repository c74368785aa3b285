"""Sample text as `generate` of transformers does: from the same tokens, with a cache, and by the model's own rules."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
import transformers

from spikemesh.lm.registry import explain_errors
from spikemesh.lm.sampling import Logits, ModuleSampler
from spikemesh.lm.tokenizer.protocol import BLOCK_BYTES, unmask
from spikemesh.lm.train.step import DeviceModel
from spikemesh.models.transformers.family import TransformersFamily
from spikemesh.models.transformers.files import read_generation_config, read_stop_tokens

CACHE_NAMES = ("cache", "past_key_values")
"""What versions of the library call a model's state. A model that returns neither reads the whole text each time."""


class TransformersSampler(ModuleSampler):
    """Samples from a `TransformersFamily`. Unlike other samplers, it never replaces the prompt's last token.

    Args:
        seq_len: The length of the sequences that the model was trained on in its run. A pretrained model knows longer
            ones, and sees as many tokens as its config allows.
    """

    heals_prompt = False

    def __init__(self, model: DeviceModel, seq_len: int) -> None:
        family = model.family
        assert isinstance(family, TransformersFamily)
        if family.config.pretrained:
            seq_len = family.architecture.context_length or 1 << 30
        super().__init__(model, seq_len)

    def encode_prompt(self, prompt: bytes) -> list[int]:
        """Return the prompt's tokens, after BOS only if the model's tokenizer adds that."""
        tokenizer = self._tokenizer
        tokens: list[int] = unmask(tokenizer.encode(prompt)).tolist()
        if tokens and not tokenizer.has_bos:
            offsets = next(tokenizer.iter_blocks(prompt, 0, BLOCK_BYTES)).offsets
            # The tokenizer leaves out an end-of-text token with which the prompt itself begins.
            if not prompt[: offsets[0]].strip():
                return tokens
        return [tokenizer.end_of_text, *tokens]

    def iter_logits(self, tokens: list[int]) -> Iterator[Logits]:
        family = self._model.family
        with explain_errors(family.name):
            rules = _make_rules(family.files, num_prompt_tokens=len(tokens))
        cache: dict[str, Any] = {}
        while True:
            if len(tokens) > self.seq_len:  # The window moves, and with it all positions.
                cache = {}
            unread = self._model.upload(torch.tensor([tokens[-1:] if cache else self._get_window(tokens)]))
            with explain_errors(family.name), self._model.evaluating():
                output = self._model.module(unread, **cache, use_cache=True, logits_to_keep=1, return_dict=True)
                logits = rules(torch.tensor([tokens]), output.logits[:, -1].float().cpu())
            cache = {name: value for name, value in output.items() if name in CACHE_NAMES}
            yield logits[0].numpy()


def _make_rules(files: Mapping[str, bytes], num_prompt_tokens: int) -> Any:
    """Return what the model's `generation_config.json` does to the logits. The caller's options choose among them."""
    settings = read_generation_config(files)
    stop_tokens = read_stop_tokens(files)
    rules: list[Any] = []
    if biases := settings.get("sequence_bias"):
        rules.append(transformers.SequenceBiasLogitsProcessor(biases))
    if penalty := settings.get("repetition_penalty"):
        rules.append(transformers.RepetitionPenaltyLogitsProcessor(float(penalty)))
    if size := settings.get("no_repeat_ngram_size"):
        rules.append(transformers.NoRepeatNGramLogitsProcessor(size))
    if words := settings.get("bad_words_ids"):
        rules.append(transformers.NoBadWordsLogitsProcessor(words, stop_tokens or None))
    num_new_tokens = settings.get("min_new_tokens")
    min_length = num_prompt_tokens + num_new_tokens if num_new_tokens else settings.get("min_length")
    if min_length and stop_tokens:
        rules.append(transformers.MinLengthLogitsProcessor(min_length, stop_tokens))
    if suppressed := settings.get("suppress_tokens"):
        rules.append(transformers.SuppressTokensLogitsProcessor(suppressed))
    if suppressed := settings.get("begin_suppress_tokens"):
        rules.append(transformers.SuppressTokensAtBeginLogitsProcessor(suppressed, num_prompt_tokens))
    return transformers.LogitsProcessorList(rules)
