"""Connect a model of any family to lm-evaluation-harness. Only this module imports that library.

The library's own class for transformers would load the model's tokenizer outside the sandbox, and fits no other family.
For a model of transformers, the scores are the same as with that class.

Shape letters: B is the number of sequences, L their length and V the size of the vocabulary.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple

import lm_eval
import torch
from lm_eval.api.model import TemplateLM
from lm_eval.models.utils import normalize_gen_kwargs
from lm_eval.tasks import TaskManager
from torch.nn.utils.rnn import pad_sequence

from spikemesh.errors import DataError, SpikemeshError
from spikemesh.lm.tokenizer.foreign import MAX_TOKEN_BYTES
from spikemesh.lm.tokenizer.protocol import unmask
from spikemesh.lm.tokenizer.sandbox import describe_error
from spikemesh.lm.train.evaluation import MAX_BATCH_TOKENS, MAX_PART_TOKENS
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.step import DeviceModel
from spikemesh.models.exported import DEFAULT_SEQ_LEN
from spikemesh.models.generation import make_sampler
from spikemesh.models.task_scores import TaskScore
from spikemesh.utils.progress import Progress


class Tasks:
    """Some of the library's tasks. The constructor raises `DataError` for a name that matches none.

    Args:
        names: Tasks, groups or tags, which may have wildcards.
        include_path: A folder with further tasks. They can run code, like any of the library's.
    """

    def __init__(self, names: Sequence[str], include_path: Path | None) -> None:
        self._manager = TaskManager(include_path=include_path)
        for name in names:
            if not self._manager.match_tasks([name]):
                hint = "`lm-eval ls tasks` lists its own. Pass the folder of any others (--include-path FOLDER)."
                raise DataError(f"lm-eval has no task {name!r}.", hint=hint)
        self._names = self._manager.match_tasks(list(names))

    def score(self, model: HarnessModel, *, num_fewshot: int | None, limit: int | None) -> list[TaskScore]:
        """Run the tasks. Raise `DataError` if the library fails, as when it cannot download a dataset."""
        try:
            with redirect_stdout(sys.stderr):
                report = lm_eval.simple_evaluate(
                    model=model,
                    tasks=self._names,
                    task_manager=self._manager,
                    num_fewshot=num_fewshot,
                    limit=limit,
                    log_samples=False,
                )
        except SpikemeshError:
            raise
        except Exception as error:  # A task's code and the library `datasets` may raise anything.
            hint = "Check the task's file, and that its dataset can be downloaded."
            raise DataError(f"lm-eval has failed: {describe_error(error)}", hint=hint) from error
        return list(_iter_scores(report))


def _iter_scores(report: Any) -> Iterator[TaskScore]:
    for task, values in report["results"].items():
        samples = report["n-samples"].get(task, {})  # A group has none.
        for key, value in values.items():
            metric, comma, filter_name = key.partition(",")
            if not comma or metric.endswith("_stderr") or not isinstance(value, int | float):
                continue
            stderr = values.get(f"{metric}_stderr,{filter_name}")
            yield TaskScore(
                task=task,
                metric=metric if filter_name == "none" else key,
                value=float(value),
                stderr=float(stderr) if isinstance(stderr, int | float) else None,
                num_fewshot=report["n-shot"].get(task),
                num_examples=samples.get("effective"),
                is_partial=report["config"]["limit"] is not None and _is_partial(samples),
            )


def _is_partial(samples: dict[str, int]) -> bool:
    return not samples or samples["effective"] < samples["original"]


class _Window(NamedTuple):
    """Tokens that the model reads at once, of which the last `num_targets` are scored for one request."""

    request: int
    tokens: list[int]
    num_targets: int


class HarnessModel(TemplateLM):  # type: ignore[misc]
    """Answers the library's requests. A recurrent model reads a whole text, and any other its latest tokens.

    Args:
        seq_len: The length of the sequences that the model was trained on. A pretrained one reads up to 2,048 anyway.
    """

    def __init__(self, model: DeviceModel, seq_len: int, progress: Progress) -> None:
        super().__init__()
        self._model = model
        self._progress = progress
        self._sampler = make_sampler(model, seq_len)
        self._max_tokens = min(self._sampler.seq_len, max(seq_len, DEFAULT_SEQ_LEN))
        if model.family.is_recurrent:
            self._max_tokens = sys.maxsize

    @property
    def eot_token_id(self) -> int:
        return self._model.family.tokenizer.end_of_text

    def tok_encode(self, string: str, add_special_tokens: bool | None = None, **_: Any) -> list[int]:
        if add_special_tokens is False:
            return list(unmask(self._model.family.tokenizer.encode(string)).tolist())
        return self._sampler.encode_prompt(string.encode())

    def loglikelihood(self, requests: list[Any], disable_tqdm: bool = True) -> list[tuple[float, bool]]:
        self._progress.begin("encoding the examples", 0)
        return list(super().loglikelihood(requests, disable_tqdm=True))

    def _loglikelihood_tokens(self, requests: list[Any], **_: Any) -> list[tuple[float, bool]]:
        return self._score([(context, targets) for _, context, targets in requests])

    def loglikelihood_rolling(self, requests: list[Any], disable_tqdm: bool = True) -> list[float]:
        # The library's own class also scores the BOS that a tokenizer of transformers adds.
        has_marks = self._model.family.name == "transformers"
        texts = [self.tok_encode(request.args[0], add_special_tokens=has_marks) for request in requests]
        return [total for total, _ in self._score([([self.eot_token_id], tokens) for tokens in texts])]

    def generate_until(self, requests: list[Any], disable_tqdm: bool = True) -> list[str]:
        self._progress.begin("generating", 0)
        texts = []
        for seed, request in enumerate(requests):
            prompt, given_options = request.args
            options = normalize_gen_kwargs(given_options)
            output = self._sampler.sample(
                prompt.encode(),
                num_bytes=options["max_gen_toks"] * MAX_TOKEN_BYTES,
                max_tokens=options["max_gen_toks"],
                temperature=options.get("temperature", 1.0) if options["do_sample"] else 0,
                top_k=options.get("top_k", 0),
                top_p=options.get("top_p", 1.0),
                stop=[text.encode() for text in options["until"] if text],
                seed=seed,
            )
            texts.append(bytes(output).decode())
            self._progress.advance(0)
        return texts

    def _score(self, pairs: Sequence[tuple[list[int], list[int]]]) -> list[tuple[float, bool]]:
        """Return the log probability of each pair's targets after its context, and whether they are the likeliest."""
        windows = []
        for request, (context, targets) in enumerate(pairs):
            for start in range(0, len(targets), self._max_tokens):
                stop = min(start + self._max_tokens, len(targets))
                windows.append(_Window(request, (context + targets[:stop])[-self._max_tokens - 1 :], stop - start))
        windows.sort(key=lambda window: len(window.tokens))  # Batches of similar lengths need little padding.

        totals = [0.0] * len(pairs)
        are_greedy = [True] * len(pairs)
        self._progress.begin("scoring", 0)
        while windows:
            batch_size = max(1, MAX_BATCH_TOKENS // len(windows[-1].tokens))
            batch = windows[-batch_size:]
            del windows[-batch_size:]
            tokens = pad_sequence([torch.tensor(window.tokens) for window in batch], batch_first=True)
            log_probabilities, is_likeliest = self._predict(tokens)
            for row, window in enumerate(batch):
                stop = len(window.tokens) - 1
                scored = slice(stop - window.num_targets, stop)
                totals[window.request] += log_probabilities[row, scored].double().sum().item()
                are_greedy[window.request] &= bool(is_likeliest[row, scored].all())
            self._progress.advance(0)
        return list(zip(totals, are_greedy, strict=True))

    def _predict(self, tokens: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """For all but the first of `tokens` [B, L + 1], return its log probability, and whether it is the likeliest."""
        tokens = self._model.upload(tokens)
        part_tokens = MAX_PART_TOKENS if self._model.family.is_recurrent else tokens.shape[1]
        log_probabilities = []
        is_likeliest = []
        state = None
        with explain_out_of_memory("the model's activations"), self._model.evaluating() as forward:
            for start in range(0, tokens.shape[1] - 1, part_tokens):
                part = tokens[:, start : start + part_tokens + 1]
                targets = part[:, 1:]
                logits, state, _ = forward(part[:, :-1], state)  # [B, L, V]
                logits = logits.float()
                log_probabilities.append(logits.gather(2, targets[:, :, None])[:, :, 0] - logits.logsumexp(2))
                is_likeliest.append(logits.argmax(2) == targets)
        return torch.cat(log_probabilities, 1).cpu(), torch.cat(is_likeliest, 1).cpu()
