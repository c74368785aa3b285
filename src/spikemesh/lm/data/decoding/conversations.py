"""Convert the conversations in a dataset to the layout that transformers expects, or to plain text."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from spikemesh.errors import DataError
from spikemesh.lm.tokenizer.chat import remove_marks
from spikemesh.lm.tokenizer.protocol import ChatTemplate, Messages, Tools

SHAREGPT_ROLES = {"human": "user", "gpt": "assistant", "observation": "tool", "function_response": "tool"}
ROLES = {
    **SHAREGPT_ROLES,
    **{role: role for role in ("system", "user", "assistant", "tool")},
    **dict.fromkeys(("ai", "bot", "chatbot", "chatgpt", "model"), "assistant"),
    "prompter": "user",
}

ROLE_KEYS = ("role", "from", "speaker")
CONTENT_KEYS = ("content", "value", "text", "parts")
MASK_KEYS = {"weight": 0, "train": 0, "training": 0, "loss": 0, "loss_mask": 0, "masked": 1}
"""The fields with which trainers exclude a turn from the loss, each with the value that does so."""
KNOWN_KEYS = frozenset({*ROLE_KEYS, *CONTENT_KEYS, *MASK_KEYS})

MAX_CHAT_LEVELS = 100
"""A conversation is encoded and parsed again on its way to the template. Python's own limit would fail the template."""
MAX_CHECKED_SHAPES = 1000
MAX_SEARCHED_FIELDS = 16
NUMBER = re.compile(rb"7391(\d{7})")

Turn = Mapping[str, object]


class Conversation(NamedTuple):
    """The turns of a chat as they are stored, and its text for a model without a chat template."""

    turns: Sequence[Turn]
    system: object
    tools: object
    plain_text: bytes
    is_simple: bool = False
    """Whether each turn has just a role and a string."""

    def render(self, template: ChatTemplate, *, legacy: bool = False) -> bytes | DataError:
        """Convert the chat to the layout that transformers expects, and apply the model's template."""
        try:
            messages = [_to_message(turn) for turn in self.turns]
            tools = _to_functions(self.tools)
        except (ValueError, RecursionError) as error:
            return DataError(f"a conversation has tools or calls that are not JSON objects ({error!s:.100})")
        if _count_levels([messages, tools]) > MAX_CHAT_LEVELS:
            return DataError("a conversation is nested too deeply")
        for message, turn in zip(messages, self.turns, strict=True):
            message.pop("weight", None)
            if not legacy:
                message["role"] = _translate(message["role"])
                if _is_masked(turn):
                    message["weight"] = 0
        if self.system and isinstance(self.system, str) and messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": self.system})
        return template(messages, tools or None)

    def find_left_out(self, text: bytes, *, is_rendered: bool) -> Iterator[str]:
        """Yield the names of the fields that have not found their way into the conversation's `text`."""
        turns = () if self.is_simple else self.turns
        others = [(key, turn[key]) for turn in turns for key in sorted(turn.keys() - KNOWN_KEYS)]
        fields = [(key, value) for key, value in others if value not in (None, "", [])]
        if self.system and isinstance(self.system, str):
            fields.append(("system", self.system))
        if self.tools and not is_rendered:
            yield "tools"
        unmarked = remove_marks(text) if fields else b""
        # One value stands for each field, because searching for all of them would take quadratic time.
        for key, value in list(dict(fields).items())[:MAX_SEARCHED_FIELDS]:
            if key == "tool_calls" and is_rendered:  # The template has been checked for them.
                continue
            if not isinstance(value, str) or value.strip().encode(errors="replace") not in unmarked:
                yield key
        for turn in turns:
            if isinstance(parts := turn.get("content"), list):
                yield from (str(part.get("type")) for part in parts if isinstance(part, dict) and not part.get("text"))


class CheckedTemplate:
    """A chat template that rejects a conversation if it would leave out a turn, as many do for an unknown role.

    A template may trim or escape a turn. So it is tried with a number in place of each, once for each order of roles.
    """

    def __init__(self, template: ChatTemplate) -> None:
        self._template = template
        self._complete_shapes = set[int]()

    def __call__(self, messages: Messages, tools: Tools | None) -> bytes | DataError:
        text = self._template(messages, tools)
        shape = hash((bool(tools), *((turn["role"], bool(turn["content"]), *turn) for turn in messages)))
        if isinstance(text, DataError) or shape in self._complete_shapes:
            return text
        numbered = [turn | {"content": turn["content"] and f"7391{index:07}"} for index, turn in enumerate(messages)]
        trial = self._template(numbered, tools)
        if isinstance(trial, DataError):
            return trial
        found = set(NUMBER.findall(remove_marks(trial)))
        for index, turn in enumerate(messages):
            if turn["content"] and b"%07d" % index not in found:
                return DataError(
                    f"the model's chat template leaves out turn {index + 1}, whose role is {turn['role']!r:.40}",
                    hint="Rename that role, or choose a model whose template knows it.",
                )
        if len(self._complete_shapes) < MAX_CHECKED_SHAPES:
            self._complete_shapes.add(shape)
        return text


def is_turn(item: object) -> bool:
    match item:
        case {"from": str(), "value": _} | {"role": str(), "content": _} | {"role": str(), "tool_calls": _}:
            return True
    return False


def rename_fields(item: object) -> object:
    """Give a turn such as `{"speaker": ..., "text": ...}` the usual names. Return any other item unchanged."""
    if not isinstance(item, dict) or is_turn(item):
        return item
    role_key = next((key for key in ROLE_KEYS if isinstance(item.get(key), str)), None)
    content_key = next((key for key in CONTENT_KEYS if key in item), None)
    if role_key is None or content_key is None:
        return item
    others = {key: value for key, value in item.items() if key not in (role_key, content_key)}
    return others | {"role": item[role_key], "content": item[content_key]}


def check_masks(turns: Sequence[Turn]) -> None:
    """Raise `DataError` for a mask that a run cannot follow, such as a weight of 0.5."""
    for turn in turns:
        for key in turn.keys() & MASK_KEYS:
            if turn[key] not in (None, 0, 1):
                raise DataError(f"a turn's {key!r} is {turn[key]!r:.40}, but only 0 and 1 are supported")


def format_simple_turns(items: list[Any]) -> str | None:
    """Return the result of `to_plain_text` quickly, or None unless each item has just a role and a string."""
    parts = []
    for item in items:
        if not isinstance(item, dict) or len(item) != 2:
            return None
        role, content = (item["role"], item.get("content")) if "role" in item else (item.get("from"), item.get("value"))
        if not isinstance(role, str) or not isinstance(content, str):
            return None
        if content:
            parts.append(f"{role}: {content}\n")
    return "\n".join(parts)


def to_plain_text(turns: Sequence[Turn], system: object) -> str | None:
    """Format turns as `ROLE: TEXT`. Plain text has no masks, so the masked answers are left out."""
    kept = [turn for turn in turns if not (_is_masked(turn) and get_role(turn) == "assistant")]
    if system and isinstance(system, str) and get_role(turns[0]) != "system":
        kept.insert(0, {"role": "system", "content": system})
    return to_text(kept)


def get_role(turn: Turn) -> object:
    return _translate(turn.get("role") or turn.get("from"))


def _translate(role: object) -> object:
    return ROLES.get(str(role).strip().lower(), role)


def _is_masked(turn: Turn) -> bool:
    return any(turn[key] == MASK_KEYS[key] for key in turn.keys() & MASK_KEYS)


def _to_message(turn: Turn) -> dict[str, object]:
    """Convert a chat turn to OpenAI's layout. Raise `ValueError` for malformed calls of tools."""
    match turn:
        case {"from": "function_call", "value": calls}:
            return {"role": "assistant", "content": "", "tool_calls": _to_functions(calls)}
        case {"from": str(role), "value": content}:
            return {"role": SHAREGPT_ROLES.get(role, role), "content": to_text(content)}
    # In Parquet, every turn has the fields of all turns, and a template would take a null for a tool call.
    message = {key: value for key, value in turn.items() if value is not None}
    message["content"] = to_text(turn.get("content"))
    if calls := _to_functions(message.pop("tool_calls", None)):
        message["tool_calls"] = calls
    return message


def _to_functions(value: object) -> list[dict[str, object]]:
    """Convert tools or calls to a list of `{"type": "function", "function": {...}}`. Any level may be a JSON string."""
    value = _parse_string(value) or []
    functions = []
    for item in map(_parse_string, value if isinstance(value, list) else [value]):
        if not isinstance(item, dict):
            raise ValueError(f"one is of type {type(item).__name__}")
        fields = {key: field for key, field in item.items() if field is not None}
        if not isinstance(fields.get("function"), dict):
            fields = {"type": "function", "function": fields}
        function = fields["function"]
        if "arguments" in function:  # OpenAI stores them as a string, which a template would quote a second time.
            function["arguments"] = _parse_string(function["arguments"])
        functions.append(fields)
    return functions


def _count_levels(value: object) -> int:
    """Return the depth to which lists and objects are nested, without recursion."""
    num_levels = 0
    items = [value]
    while containers := [item for item in items if isinstance(item, list | tuple | dict)]:
        num_levels += 1
        items = []
        for container in containers:
            items.extend(container.values() if isinstance(container, dict) else container)
    return num_levels


def _parse_string(value: object) -> object:
    return json.loads(value or "{}") if isinstance(value, str) else value


def to_text(value: object) -> str | None:
    """Convert a string, a list of strings or a conversation to text. Return None for any other value."""
    if value is None or isinstance(value, str):
        return value or ""
    if not isinstance(value, list):
        return None
    parts = [_format_item(item) if isinstance(item, Mapping) else to_text(item) for item in value]
    return None if None in parts else "\n".join(filter(None, parts))


def _format_item(item: Mapping[str, object]) -> str | None:
    """Format a chat turn in the OpenAI or ShareGPT layout, or one part of a turn's content."""
    for role, content in (("role", "content"), ("from", "value")):
        if role in item and (content in item or "tool_calls" in item):
            text = to_text(item.get(content))
            return text and f"{item[role]}: {text}\n"
    is_content_part = "type" in item or "text" in item
    return to_text(item.get("text")) if is_content_part else None
