"""Choose the columns of a table that are read, and turn each row into a text or a conversation.

A column may hold strings, lists of strings or chat turns. A null value gives an empty text. A row with a prompt and an
answer in separate columns is an *example*, and becomes a conversation.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from spikemesh.errors import DataError
from spikemesh.lm.data.decoding import conversations
from spikemesh.lm.data.decoding.conversations import Conversation, Turn, is_turn, to_text
from spikemesh.lm.data.decoding.encoding import REASON_NOT_UTF8, WrongEncoding
from spikemesh.lm.data.listing import DEFAULT_COLUMN

# Of each kind of column, the first that a table has is read.
CHATS = ("messages", "conversations", "conversation")
PROMPTS = ("instruction", "prompt", "question", "query", "problem", "input", "inputs")
ANSWERS = ("output", "response", "completion", "solution", "answer", "chosen", "target", "targets")
SYSTEMS = ("system", "system_prompt")
CONTEXTS = ("input", "context")
"""All of these follow the prompt."""

MAX_LISTED_COLUMNS = 8
MAX_UNUSED_FIELDS = 100
MAX_NAME_CHARS = 40
LONG_LIST_ITEMS = 200


class JoinedList(bytes):
    """The text of a list that is so long that its items may have been meant as rows."""


Row = bytes | Conversation | DataError
"""The text of a document, or the reason why a row has none."""


class Columns(NamedTuple):
    """The columns of a table that are read. With `prompts`, each row is an example, and `text` has its answer."""

    text: str
    prompts: tuple[str, ...] = ()
    history: str | None = None
    system: str | None = None
    tools: str | None = None

    @property
    def names(self) -> list[str]:
        names = (self.text, *self.prompts, self.history, self.system, self.tools)
        return list(dict.fromkeys(name for name in names if name is not None))


def choose_columns(names: Sequence[str], column: str, *, legacy: bool = False) -> Columns | None:
    """Return what is read of a table with these columns, or None if it lacks what the user's `column` names."""
    if legacy:
        system, tools = (name if name in names else None for name in ("system", "tools"))
        return Columns(column, system=system, tools=tools) if column in names else None

    # Spreadsheets have headings such as "Text ". An exact name comes first.
    stored = {name.strip().lower(): name for name in names} | {name: name for name in names}

    def find(*candidates: str) -> str | None:
        keys = (key for candidate in candidates for key in (candidate, candidate.strip().lower()))
        return next((stored[key] for key in keys if key in stored), None)

    system = find(*SYSTEMS)
    tools = find("tools")
    chosen = find(column)
    if chosen is None and "," in column:
        parts = [part for part in column.split(",") if part]
        found = [name for name in map(find, parts) if name is not None]
        if not found or len(found) < len(parts):
            return None
        prompts = tuple(name for name in found[:-1] if name != system)
        return Columns(found[-1], prompts, system=system, tools=tools)
    if chosen is None and column != DEFAULT_COLUMN:
        return None

    chosen = chosen or find(*CHATS)
    kind = (chosen or "").strip().lower()
    prompt = chosen if kind in PROMPTS and kind not in CONTEXTS else find(*PROMPTS)
    answer = chosen if kind in ANSWERS else find(*ANSWERS)
    if prompt and answer and kind in ("", *PROMPTS, *CONTEXTS, *ANSWERS):
        prompts = tuple(dict.fromkeys(filter(None, [prompt, *map(find, CONTEXTS)])))
        return Columns(answer, prompts, find("history"), system, tools)
    return None if chosen is None else Columns(chosen, system=system, tools=tools)


class RowReader:
    """Converts the rows of one file.

    Args:
        column: The column that holds the text, or several with commas between them.
        unused: Receives the names of the columns that are not read.
        legacy: See `RunDataset.is_legacy`.
    """

    def __init__(self, column: str, unused: set[str], *, legacy: bool = False) -> None:
        self.column = column
        self.unused = unused
        self.legacy = legacy
        self._names: tuple[str, ...] = ()
        self._columns: Columns | None = None

    def select(self, names: Iterable[str]) -> Columns | None:
        """Choose among the columns of a table, and note the others."""
        names = tuple(names)
        if names != self._names:
            self._names = names
            self._columns = choose_columns(names, self.column, legacy=self.legacy)
            if self._columns is not None:
                note_unused(self.unused, set(names).difference(self._columns.names))
        return self._columns

    def read(self, row: Any) -> Row:
        """Convert a row of JSON. One that is a string or a list is used whole."""
        if not isinstance(row, dict):
            text = self.read_columns({self.column: row}, Columns(self.column))
            is_text = not isinstance(text, DataError) or isinstance(text, WrongEncoding)
            return text if is_text else explain_missing_text(row, self.column)
        columns = self.select(row)
        return explain_missing_text(row, self.column) if columns is None else self.read_columns(row, columns)

    def read_columns(self, row: Mapping[Any, object], columns: Columns) -> Row:
        value: Any = row[columns.text]
        try:
            if columns.prompts:
                return self._read_example(row, columns)
            is_list_alone = isinstance(value, list) and not row.get(columns.system)
            if is_list_alone and (simple := conversations.format_simple_turns(value)):
                return Conversation(value, None, row.get(columns.tools), self._encode(simple), is_simple=True)
            if (turns := self._find_turns(value)) is not None:
                return self._read_conversation(turns, row, columns)
            if columns.system or columns.tools:
                note_unused(self.unused, [name for name in (columns.system, columns.tools) if name and row.get(name)])
            text = value if isinstance(value, str) else to_text(value)
            if text is None:
                return explain_missing_text(row, columns.text)
            data = self._encode(text)
        except RecursionError:
            return DataError("a row is nested too deeply")
        except DataError as error:
            return error.with_traceback(None)
        return JoinedList(data) if isinstance(value, list) and len(value) >= LONG_LIST_ITEMS else data

    def _encode(self, text: str) -> bytes:
        try:
            return text.encode(errors="replace" if self.legacy else "strict")
        except UnicodeEncodeError:
            raise WrongEncoding(REASON_NOT_UTF8) from None

    def _find_turns(self, value: object) -> list[Any] | None:
        if not isinstance(value, list) or not value or not isinstance(value[0], dict):
            return None
        turns = value if self.legacy else list(map(conversations.rename_fields, value))
        return turns if all(map(is_turn, turns)) else None

    def _read_conversation(self, turns: Sequence[Turn], row: Mapping[Any, object], columns: Columns) -> Row:
        system = row.get(columns.system)
        text = to_text(turns)
        if text and not self.legacy:
            conversations.check_masks(turns)
            text = conversations.to_plain_text(turns, system)
        if text is None:
            return explain_missing_text(row, columns.text)
        return Conversation(turns, system, row.get(columns.tools), self._encode(text)) if text else b""

    def _read_example(self, row: Mapping[Any, object], columns: Columns) -> Row:
        history = _read_history(row.get(columns.history))
        history = self._find_turns(history) or history
        prompt_turns = self._find_turns(row[columns.prompts[0]]) or []
        answer_turns = self._find_turns(row[columns.text]) or []
        if not all(map(is_turn, history)):
            return DataError(f"the column {columns.history!r} holds neither turns nor pairs of a prompt and an answer")
        # Data of preferences often has the whole conversation as its answer, and repeats the prompt beside it.
        if answer_turns and not prompt_turns and conversations.get_role(answer_turns[0]) != "assistant":
            return self._read_conversation(answer_turns, row, columns)

        text_columns = columns.prompts[1:] if prompt_turns else columns.prompts
        prompt = "\n\n".join(filter(None, (_read_field(row, name) for name in text_columns)))
        answer = "" if answer_turns else _read_field(row, columns.text)
        turns = [*history, *prompt_turns]
        if prompt:
            turns.append({"role": "user", "content": prompt})
        if not answer and not answer_turns:
            return DataError(f"a row has a prompt, but no answer in the column {columns.text!r}") if turns else b""
        turns += answer_turns or [{"role": "assistant", "content": answer}]
        if history or prompt_turns or answer_turns:
            return self._read_conversation(turns, row, columns)
        system = row.get(columns.system)
        text = self._encode("\n\n".join(part for part in (system, prompt, answer) if part and isinstance(part, str)))
        return Conversation(turns, system, row.get(columns.tools), text) if prompt else text


def note_unused(unused: set[str], names: Iterable[str]) -> None:
    """Add names to `unused`, of which a hostile file must not make too many."""
    for name in names:
        if len(unused) < MAX_UNUSED_FIELDS:
            unused.add(name[:MAX_NAME_CHARS])


def _read_field(row: Mapping[str, object], name: str) -> str:
    value = row[name]
    if value != value:  # pandas writes NaN for an empty cell.
        return ""
    text = str(value) if isinstance(value, int | float) else to_text(value)
    if text is None:
        raise DataError(
            f"a row has a prompt and an answer, but no text in the column {name!r}.",
            hint="Name the columns to read, each followed by a comma (--column).",
        )
    return text


def _read_history(value: object) -> list[Any]:
    """Convert the pairs of a prompt and an answer in Alpaca's `history` to turns. Return other items as they are."""
    turns: list[Any] = []
    for item in value if isinstance(value, list) else filter(None, [value]):
        match item:
            case [str(prompt), str(answer)]:
                turns += [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer}]
            case _:
                turns.append(item)
    return turns


def explain_missing_text(row: object, column: str) -> DataError:
    problem = f"a row has no text in the column {column!r}"
    if not isinstance(row, Mapping):
        return DataError(f"{problem}. Each row must be an object with a text field.")
    if isinstance(row.get(column), bytes):
        return DataError(f"{problem}, but bytes that are not text in UTF-8.", hint="Select another column (--column).")
    names = ", ".join(map(repr, list(row)[:MAX_LISTED_COLUMNS]))
    if column in row:
        kind = (
            "a list with other items"
            if isinstance(row[column], list)
            else f"a value of type {type(row[column]).__name__}"
        )
        problem = f"{problem}, but {kind}"
    if isinstance(row.get(column), Mapping) and all(str(key).isdigit() for key in row[column]):
        return DataError(f"{problem}. If pandas wrote the file, use `to_json(NEW, orient='records', lines=True)`.")
    problem = f"{problem} (its columns are {names})."
    lengths = {name: len(text) for name, value in row.items() if (text := to_text(value))}
    if lengths:
        longest = max(lengths, key=lengths.__getitem__)
        return DataError(problem, hint=f"Select one, such as {longest!r} (--column), or a prompt's and an answer's.")
    if "input_ids" in row:
        return DataError(f"{problem} The dataset is tokenized, but a run has its own tokenizer. Use the original text.")
    return DataError(problem, hint="Select a column of strings or chat turns (--column).")
