"""Render conversations with a model's chat template, and mark their prompts. Only the sandbox may run a template.

A *prompt* is any part of a conversation that the assistant has not written. The marks are characters in the text, so
they pass through the cache and the validation set like any other. The tokenizer removes them, and
masks the tokens between them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from datetime import date
from os.path import commonprefix
from types import SimpleNamespace
from typing import Any

PROMPT_START = "\ufdd0"
PROMPT_END = "\ufdd1"
"""Unicode reserves these two noncharacters for a program's internal use."""
PROMPT_MARK = re.compile(f"[{PROMPT_START}{PROMPT_END}]")

MAX_MARKED_CHARS = 200
"""A prompt is marked in parts of this size, so that a reader who starts anywhere in it finds a mark nearby."""

PROMPT = re.compile(f"{PROMPT_START}[^{PROMPT_END}]*{PROMPT_END}?|^[^{PROMPT_START}{PROMPT_END}]*{PROMPT_END}")
"""A marked part. In a slice of a text, the first one may lack its start, and the last one its end."""

GENERATION_BLOCK = re.compile(r"\{%-?\s*generation\s*-?%\}")
MAX_SEARCHED_TURNS = 1000
"""Without such blocks, the template is rendered once more for each of the assistant's turns."""

TEMPLATE_DATE = date(2025, 1, 1)
"""Some templates print the date. A text's hash decides whether it is held out, so it must be the same on every day."""

Turns = list[dict[str, Any]]


class ChatRenderer:
    """Renders as `apply_chat_template` of transformers does. Its methods raise `ValueError` for an unsuitable row.

    Args:
        special_tokens: The template's variables, such as `eos_token`.
        stop_names: The names of the tokens at which the model stops generating.
    """

    def __init__(self, template: str, special_tokens: Mapping[str, str], stop_names: Collection[str]) -> None:
        self._template = template
        self._special_tokens = special_tokens
        self._stop = re.compile("|".join(map(re.escape, sorted(stop_names))))

    def render(self, messages: Turns, tools: Turns | None, *, assistant_only: bool) -> str:
        """Return the text of a conversation. With `assistant_only` or a masked turn, its prompts are marked."""
        assistant_only = assistant_only or any(map(_is_masked, messages))
        has_blocks = assistant_only and bool(GENERATION_BLOCK.search(self._template))
        text, spans = self._apply(messages, tools, return_assistant_tokens_mask=has_blocks)

        # A template that knows no tools ignores them, and the model would learn empty answers.
        calls = [call for message in messages for call in message.get("tool_calls", ())]
        for item in [*(tools or ()), *calls]:
            name = item.get("function", item).get("name", "")
            if name not in text:
                raise ValueError(f"it leaves out the tool {name!r:.60}")

        if not assistant_only:
            return text
        answers = [message for message in messages if message["role"] == "assistant"]
        if has_blocks and len(spans) == len(answers):
            spans = [span for span, answer in zip(spans, answers, strict=True) if not _is_masked(answer)]
        elif not has_blocks or any(map(_is_masked, answers)):
            spans = list(self._find_answers(text, messages, tools))
        if not spans:
            raise ValueError("it has no answer of the assistant to train on")
        return _mark_prompts(text, spans)

    def _find_answers(self, text: str, messages: Turns, tools: Turns | None) -> Iterator[tuple[int, int]]:
        """Yield what the model generates at inference: the span from each generation prompt to the next stop token."""
        advice = "Put the assistant's turns between {% generation %} and {% endgeneration %} in the template"
        if len(messages) > MAX_SEARCHED_TURNS:
            raise ValueError(f"it has more than {MAX_SEARCHED_TURNS:,} turns. {advice}")
        end = 0
        for index, message in enumerate(messages):
            if message["role"] != "assistant" or index == 0 or _is_masked(message):
                continue
            prompt, _ = self._apply(messages[:index], tools, add_generation_prompt=True)
            start = len(commonprefix([prompt, text]))  # noqa: RUF071 (These are no paths.)
            # A generation prompt may end in something that the whole conversation lacks, such as `<think>`.
            has_same_history = start == len(prompt) or text.startswith(self._apply(messages[:index], tools)[0])
            stop = self._stop.search(text, start)
            if not has_same_history or start < end or stop is None:
                raise ValueError(f"turn {index + 1} does not lie between its prompt and a stop token. {advice}")
            end = stop.end()
            yield start, end

    def _apply(self, messages: Turns, tools: Turns | None, **options: bool) -> tuple[str, list[tuple[int, int]]]:
        """Return the text, and the spans of the template's generation blocks if the options ask for them."""
        from transformers.utils import chat_template_utils

        library: Any = chat_template_utils
        library.datetime = SimpleNamespace(now=lambda: TEMPLATE_DATE)
        (text,), spans = library.render_jinja_template(
            [messages], tools, chat_template=self._template, **options, **self._special_tokens
        )
        return text, spans[0] if spans else []


def remove_marks(text: bytes) -> bytes:
    return text.replace(PROMPT_START.encode(), b"").replace(PROMPT_END.encode(), b"")


def _is_masked(message: Mapping[str, object]) -> bool:
    return message.get("weight") == 0


def _mark_prompts(text: str, answers: list[tuple[int, int]]) -> str:
    """Mark all of `text` that lies outside the ascending spans of the `answers`."""
    parts = []
    position = 0
    for start, stop in [*answers, (len(text), len(text))]:
        prompt = text[position:start]
        for first in range(0, len(prompt), MAX_MARKED_CHARS):
            parts.append(PROMPT_START + prompt[first : first + MAX_MARKED_CHARS] + PROMPT_END)
        parts.append(text[max(position, start) : stop])
        position = max(position, stop)
    return "".join(parts)
