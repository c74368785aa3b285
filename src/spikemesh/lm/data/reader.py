"""Read the documents in the pieces of a dataset. Skip and count what is unusable, and hold some text out.

What is held out depends on a document's content and not on its name or its piece, so that one copy of a text is not
trained on while another is held out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from spikemesh.errors import DataError, DataUnavailable, MissingPackage
from spikemesh.lm.data.decoding.conversations import CheckedTemplate, Conversation
from spikemesh.lm.data.decoding.encoding import NotText, WrongEncoding
from spikemesh.lm.data.decoding.rows import note_unused
from spikemesh.lm.data.decoding.tables import BrokenArray
from spikemesh.lm.data.files import DatasetFiles
from spikemesh.lm.data.formats import Survey, iter_rows, widen_to_large_segments
from spikemesh.lm.data.layout import is_description
from spikemesh.lm.data.listing import HASH_PIN, HELD_OUT_PERCENT, DataFile, Excluded, FilePart, Folder, PieceTable
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.utils.http import Unreadable
from spikemesh.utils.units import format_count

MAX_UNSPLIT_BYTES = 64 << 10
MIN_UNSPLIT_DOCUMENTS = 200
"""A document is held out entirely or not at all if it is at most `MAX_UNSPLIT_BYTES`, and if this many of its size fit
into the dataset. Any other has its end held out. Some text is then held out of even the smallest dataset."""

KEY_PREFIX_BYTES = 4096

MAX_PIECE_BYTES = 512 << 20
MAX_PIECE_ROWS = 4_000_000
"""A piece that decodes to more than this is cut off, so that a hostile file can fill neither disk nor memory."""

MIN_JUDGED_FILES = 32
MIN_JUDGED_PIECES = 8
"""A dataset is given up only after this many files and pieces were tried, or else all of them."""
MAX_LISTED_PROBLEMS = 8


def compute_key(document: bytes) -> bytes:
    """Identify a document by its start, so that it is still recognized after its owner has appended to it."""
    return blake3(document[:KEY_PREFIX_BYTES]).digest(length=8)


class Document(NamedTuple):
    """A document, and the offset at which its held-out end starts. That may be 0, or the document's size."""

    text: bytes
    held_out_start: int

    @property
    def held_out(self) -> bytes:
        return self.text[self.held_out_start :]


@dataclass
class Skipped:
    """What could not be used of the pieces that were decoded so far.

    Attributes:
        num_rows: The number of skipped rows.
        num_rows_by_file: The same, by the name of the file.
        files: The reason for each file that was skipped, entirely or from some point on.
        examples: The first few problems, by the name of the file.
        misencoded: The first file with text in another encoding than UTF-8, and the problem.
    """

    num_rows: int = 0
    num_rows_by_file: Counter[str] = field(default_factory=Counter)
    files: dict[str, str] = field(default_factory=dict)
    examples: dict[str, DataError] = field(default_factory=dict)
    misencoded: str = ""

    def add_example(self, name: str, error: DataError) -> None:
        if isinstance(error, WrongEncoding) and not self.misencoded:
            self.misencoded = f"{name}: {error.problem}"
        # Files that are not text need no action, so they leave room for the problems that do.
        limit = MAX_LISTED_PROBLEMS // 2 if isinstance(error, NotText) else MAX_LISTED_PROBLEMS
        if len(self.examples) < limit:
            # A copy has no traceback, which would keep the rows of its frames in memory.
            self.examples.setdefault(name, type(error)(error.problem, hint=error.hint))

    @property
    def example(self) -> tuple[str, DataError] | None:
        """The most telling problem, and the name of its file. Other threads may read it."""
        return min(self.examples.copy().items(), key=lambda item: isinstance(item[1], NotText), default=None)

    def describe(self) -> dict[str, str]:
        """Return the reason for each skipped file, and for some of those in which only rows were skipped."""
        reasons = {
            name: f"only {format_count(self.num_rows_by_file[name], 'row')} ({error.problem})"
            for name, error in self.examples.items()
        }
        return reasons | self.files

    def explain(self, problem: str) -> DataError:
        """Return an error that states `problem`, and its most telling example."""
        if self.example is None:
            return DataError(f"{problem}: its rows are empty.", hint="Select another column (--column).")
        name, error = self.example
        return DataError(f"{problem}, such as {name}: {error.problem}", hint=error.hint)


@dataclass
class _Usability:
    """Estimates how much of a dataset is usable, from the parts of files that were tried.

    A file that cannot be read fails in each of its parts, but only some parts of a compressed file have rows. One
    common ratio would thus overrate the missing files.
    """

    num_tried_bytes: int = 0
    num_unreadable_bytes: int = 0
    num_judged_bytes: int = 0
    """The size of the parts that had rows."""
    num_good_bytes: float = 0.0
    num_table_rows: int = 0
    num_empty_rows: int = 0

    def add_rows(self, part_bytes: int, num_rows: int, num_good_rows: int) -> None:
        self.num_tried_bytes += part_bytes
        if num_rows:
            self.num_judged_bytes += part_bytes
            self.num_good_bytes += part_bytes * num_good_rows / num_rows

    def add_unreadable(self, part_bytes: int) -> None:
        self.num_tried_bytes += part_bytes
        self.num_unreadable_bytes += part_bytes

    @property
    def fraction(self) -> float:
        readable_fraction = 1 - self.num_unreadable_bytes / max(1, self.num_tried_bytes)
        good_fraction = self.num_good_bytes / self.num_judged_bytes if self.num_judged_bytes else 1.0
        return readable_fraction * good_fraction


class PieceReader:
    """Decodes the pieces of a dataset. Only one thread may use it at a time.

    Args:
        is_validation: Whether to read the dataset's validation split instead of the training files.
        excluded: The text of the run's validation set. A worker's own dataset may have it anywhere.
        scratch_folder: Where to download files that are pinned by their hash. None is the system's temporary folder.
        chat_template: Renders conversations. Without one, each turn becomes `ROLE: TEXT`.
        legacy: See `RunDataset.is_legacy`.

    Attributes:
        table: The pieces.
        skipped: What was skipped since this object was created.
        has_conversations: Whether any row so far was a conversation.
        has_tables: Whether any text so far came from a column.
        unused: The names of the columns, and of the fields of turns, that are in no text so far.
    """

    def __init__(
        self,
        files: DatasetFiles,
        *,
        is_validation: bool = False,
        excluded: Iterable[Excluded] = (),
        scratch_folder: Path | None = None,
        chat_template: ChatTemplate | None = None,
        legacy: bool = False,
    ) -> None:
        self.files = files
        self.table = PieceTable(files.listing.validation if is_validation else files.listing.train)
        self.excluded = {passage.key: passage for passage in excluded}
        self.skipped = Skipped()
        self.has_conversations = False
        self.has_tables = False
        self.unused = set[str]()
        self._chat_template = chat_template if legacy or chat_template is None else CheckedTemplate(chat_template)
        self._legacy = legacy
        self._is_validation = is_validation
        self._scratch_folder = scratch_folder
        self._usability = _Usability()
        self._tried_files = set[DataFile]()
        self._tried_pieces = set[int]()

    @property
    def num_unreadable_bytes(self) -> int:
        """The size of the parts of files that were missing or had changed."""
        return self._usability.num_unreadable_bytes

    @property
    def empty_fraction(self) -> float:
        """The fraction of the rows of tables so far that were null or empty."""
        return self._usability.num_empty_rows / max(1, self._usability.num_table_rows)

    def iter_documents(self, index: int) -> Iterator[Document]:
        """Yield the documents of a piece, up to its limits. Bad rows and files are skipped.

        Raises:
            DataUnavailable: If the retrier gives up on an outage.
        """
        self._tried_pieces.add(index)
        num_bytes = 0
        num_rows = 0
        for part in self.table[index]:
            for text, is_rendered in self._iter_rows(part, Survey()):
                num_bytes += len(text)
                num_rows += 1
                if num_bytes > MAX_PIECE_BYTES or num_rows > MAX_PIECE_ROWS:
                    self._skip_file(part.file, DataError("it decodes to too much at once; split it into smaller files"))
                    return
                if text:
                    yield Document(text, self._find_held_out_start(text, is_rendered=is_rendered))

    def iter_sample(self, file: DataFile, survey: Survey) -> Iterator[Document]:
        """Yield the documents in the survey's windows, and an empty one for each bad row. The caller sets limits."""
        part = FilePart(file, range(survey.num_window_bytes))  # Only its size counts, as the weight of its bad rows.
        for text, is_rendered in self._iter_rows(part, survey):
            yield Document(text, self._find_held_out_start(text, is_rendered=is_rendered))

    def get_training_text(self, document: Document) -> list[bytes]:
        """Return the parts of a document that are neither held out nor excluded. None of them is empty."""
        text = document.text[: document.held_out_start]
        passage = self.excluded.get(compute_key(document.text))
        parts = [text] if passage is None else [text[: passage.start], text[passage.stop :]]
        return [part for part in parts if part]

    def count_cached_piece(self, num_documents: int) -> None:
        """Count a piece as usable that was decoded before this object was created."""
        self._usability.add_rows(self.table.num_bytes // len(self.table), num_documents, num_documents)

    def check_mostly_usable(self, *, is_sampled: bool = False) -> None:
        """Raise `DataError` if enough of the dataset has been tried to say that most of it is unusable."""
        has_enough_files = len(self._tried_files) >= min(MIN_JUDGED_FILES, len(self.table.files))
        has_enough_pieces = len(self._tried_pieces) >= min(MIN_JUDGED_PIECES, len(self.table))
        has_tried_enough = is_sampled or (has_enough_files and has_enough_pieces)
        if has_tried_enough and self._usability.fraction < 0.5:
            raise self.skipped.explain("cannot use most of the dataset")

    def explain_emptiness(self) -> DataError:
        """Return the error for a dataset in which no piece has any text."""
        return self.skipped.explain("the dataset has no usable text")

    def _find_held_out_start(self, text: bytes, *, is_rendered: bool) -> int:
        if self._is_validation:
            return 0
        if self.files.listing.validation:
            return len(text)
        # Without the end of a conversation, a model would unlearn the token that ends its turn.
        if not is_rendered and len(text) > min(MAX_UNSPLIT_BYTES, self.table.num_bytes // MIN_UNSPLIT_DOCUMENTS):
            return len(text) * (100 - HELD_OUT_PERCENT) // 100
        percentile = int.from_bytes(blake3(text).digest(length=8)) % 100
        return 0 if percentile < HELD_OUT_PERCENT else len(text)

    def iter_texts(self, part: FilePart) -> Iterator[bytes]:
        """Yield the text of each row in a part of a file, which is empty for a bad row. Count what is skipped."""
        return (text for text, _ in self._iter_rows(part, Survey()))

    def _iter_rows(self, part: FilePart, survey: Survey) -> Iterator[tuple[bytes, bool]]:
        """Yield those texts, and whether the chat template has rendered each."""
        file, offsets = part
        self._tried_files.add(file)
        if (
            HASH_PIN.fullmatch(file.pin) and not survey.windows
        ):  # Each piece that opens such a file downloads all of it.
            offsets = widen_to_large_segments(offsets, file.num_bytes)
        if not offsets:
            return
        num_rows = 0
        num_good_rows = 0
        num_empty_rows = 0
        survey.unused = self.unused
        try:
            with self.files.open(file, self._scratch_folder) as opened:
                for row in iter_rows(
                    opened, file.path, offsets, self.files.listing.column, survey, legacy=self._legacy
                ):
                    is_rendered = isinstance(row, Conversation) and self._chat_template is not None
                    if isinstance(row, Conversation):
                        row = self._render(row)
                    if isinstance(row, DataError):
                        self.skipped.num_rows += 1
                        self.skipped.num_rows_by_file[file.name] += 1
                        self.skipped.add_example(file.name, row)
                    text = row if isinstance(row, bytes) else b""
                    num_rows += 1
                    self.has_tables |= survey.is_table and bool(text)
                    num_good_rows += bool(text)
                    num_empty_rows += row == b""
                    yield text, is_rendered
        except GeneratorExit:  # The caller has had enough, and the rows so far still count.
            pass
        except DataUnavailable:
            raise
        except Unreadable as error:
            self._skip_file(file, error)
            self._usability.add_unreadable(len(offsets))
            return
        except (DataError, MissingPackage) as error:
            self._skip_file(file, error if isinstance(error, DataError) else DataError(error.problem))
            if isinstance(error, NotText) and isinstance(self.files.listing.origin, Folder):
                return  # A user's folder may also hold images and the like, which were never meant as text.
            num_rows += error.num_lost_rows if isinstance(error, BrokenArray) else 1
        if survey.is_table:
            self._usability.num_table_rows += num_rows
            self._usability.num_empty_rows += num_empty_rows
        if num_good_rows:  # Many good datasets have empty rows. Only a part without any text suggests a wrong column.
            num_rows -= num_empty_rows
        if not is_description(file.path):  # A long README must not hide that the data beside it is unusable.
            self._usability.add_rows(len(offsets), num_rows, num_good_rows)

    def _render(self, conversation: Conversation) -> bytes | DataError:
        self.has_conversations = True
        template = self._chat_template
        text = conversation.plain_text if template is None else conversation.render(template, legacy=self._legacy)
        if isinstance(text, bytes):
            note_unused(self.unused, conversation.find_left_out(text, is_rendered=template is not None))
        return text

    def _skip_file(self, file: DataFile, reason: DataError) -> None:
        self.skipped.files[file.name] = reason.problem
        self.skipped.add_example(file.name, reason)
