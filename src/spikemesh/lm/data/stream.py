"""The order in which one worker reads a dataset.

A worker shuffles the pieces by its own seed. It keeps several of them open, and takes *spans*, which are runs of
consecutive tokens, from them in a random order. No span is read twice before all have been read, which ends an *epoch*.
Workers do not coordinate, so they overlap only by chance: by 5 % once they have read a tenth of a dataset together.

A background thread loads the next piece. The open pieces serve as a reserve, so a short outage costs no time.

`SpanStream` does all of this, and `BatchStream` cuts its spans into the sequences of training batches. Shape letters: B
is the number of sequences and L is the sequence length.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from functools import partial
from typing import Annotated, NamedTuple, Protocol, TypeVar

import msgspec
import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError
from spikemesh.lm.data.batches import TokenizedText
from spikemesh.lm.data.documents import Text
from spikemesh.lm.data.reader import MAX_PIECE_BYTES
from spikemesh.lm.tokenizer.protocol import TextTokenizer, Tokens

MIX_BYTES = 32 << 20
"""An epoch starts once this much text is open, and further pieces are opened to keep this much of it unread."""
MIN_OPEN_PIECES = 4
MAX_OPEN_PIECES = 8

INTERLEAVE_STEPS = 8
"""The number of training steps from one sequence of a span to the next sequence of that span.

The steps in between train on other spans. With a value of 1, the model would see the same passage for many steps in a
row and overfit to it.
"""

LOADING_THREAD_NAME = "dataset"
MAX_EXIT_WAIT_S = 10.0

Count = Annotated[int, msgspec.Meta(ge=0)]
T = TypeVar("T")


class Pieces(Protocol):
    """The part of `PieceCache` that a stream uses."""

    id: str

    def __len__(self) -> int: ...

    def load(self, index: int) -> Text: ...

    def release(self, needed: Collection[int]) -> None: ...

    def explain_emptiness(self) -> DataError: ...


@dataclass
class TextPieces:
    """A text in memory, as a dataset of one piece."""

    text: Text
    id: str = ""

    def __len__(self) -> int:
        return 1

    def load(self, index: int) -> Text:
        return self.text

    def release(self, needed: Collection[int]) -> None:
        pass

    def explain_emptiness(self) -> DataError:
        return DataError("there is no text to train on.", hint="Use a larger dataset.")


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """How far a worker has read.

    Attributes:
        dataset: The `id` of the pieces.
        epoch: The number of earlier epochs.
        num_opened: How many pieces of this epoch's order have been opened.
        num_spans: The number of spans that were read in this epoch.
        open_pieces: The number of spans that were read of each open piece, by the piece's index.
    """

    dataset: str
    epoch: Count = 0
    num_opened: Count = 0
    num_spans: Count = 0
    open_pieces: dict[Count, Count] = {}


@dataclass(eq=False)
class _OpenPiece:
    index: int
    text: TokenizedText
    span_tokens: int
    starts: npt.NDArray[np.int64]
    """The byte offsets of its spans, in the order in which they are read."""
    num_read: int

    @property
    def num_unread(self) -> int:
        return len(self.starts) - self.num_read


class _Loaded(NamedTuple):
    """The result of the background thread: the pieces to open, and `Position.num_opened` after that."""

    pieces: list[_OpenPiece]
    num_opened: int


class SpanStream:
    """An endless stream of spans from a dataset. Only one thread may use it at a time.

    For a dataset that is open all at once, the spans follow from the seed alone. For a larger one, their order also
    depends on when downloads finish.

    Args:
        seq_len: The number of tokens of a sequence.
        span_sequences: The number of sequences of a span. A piece with less text has shorter spans.
        seed: This worker's seed.
        position: Where to continue. If the dataset has changed since, a new epoch starts.

    Attributes:
        is_repeatable: Set this to wait for those downloads, so that the seed alone decides the order.
    """

    def __init__(
        self,
        pieces: Pieces,
        tokenizer: TextTokenizer,
        *,
        seq_len: int,
        span_sequences: int = 1,
        seed: int,
        position: Position | None = None,
    ) -> None:
        self._pieces = pieces
        self.tokenizer = tokenizer
        self.seq_len = seq_len
        self._span_sequences = span_sequences
        self._seed = seed
        self.is_repeatable = False
        if position is None:
            position = Position(dataset=pieces.id)
        elif position.dataset != pieces.id or max(position.open_pieces, default=0) >= len(pieces):
            position = Position(dataset=pieces.id, epoch=position.epoch + 1)
        self._start_epoch(position)

    @property
    def position(self) -> Position:
        """The position after the last span. A stream that starts there neither repeats nor skips a span."""
        return Position(
            dataset=self._pieces.id,
            epoch=self._epoch,
            num_opened=self._num_opened,
            num_spans=self._num_spans,
            open_pieces=self._pieces_to_reopen | {piece.index: piece.num_read for piece in self._open},
        )

    def wait_until_ready(self, timeout_s: float | None = None) -> bool:
        """Wait until a span can be read. Return False if the next piece takes longer than `timeout_s` to load.

        Raises:
            DataError: If the dataset is unusable.
        """
        while self._loading is not None or not self._open:
            if self._loading is None:
                if self._num_spans == 0:
                    raise self._pieces.explain_emptiness()
                self._start_epoch(Position(dataset=self._pieces.id, epoch=self._epoch + 1))
                continue
            if self._open and not self._wants_piece():
                break
            # The first spans of an epoch would all come from one piece if they did not wait for the others.
            if self._open and self._num_spans > 0 and not (self.is_repeatable or self._loading.done()):
                break
            if not wait([self._loading], timeout_s).done:
                return False
            self._open_loaded()
        return True

    def read_span(self) -> Tokens:
        """Return the next span, with the target of its last token. Wait and raise as `wait_until_ready` does."""
        self.wait_until_ready()
        rng = np.random.default_rng([self._seed, self._epoch, self._num_spans])
        piece = self._open[rng.integers(len(self._open))]
        (tokens,) = piece.text.read([int(piece.starts[piece.num_read])], piece.span_tokens + 1)
        self._num_spans += 1
        piece.num_read += 1
        if piece.num_unread <= 0:
            self._open.remove(piece)
        return np.asarray(tokens)

    def wait_until_idle(self, timeout_s: float) -> bool:
        """Wait until the background thread has loaded its piece, or has failed. Return False after a timeout."""
        return self._loading is None or bool(wait([self._loading], timeout_s).done)

    def _wants_piece(self) -> bool:
        open_bytes = sum(piece.text.num_bytes for piece in self._open)
        if len(self._open) >= MAX_OPEN_PIECES or open_bytes >= MAX_PIECE_BYTES:
            return False
        if self._count_unread_bytes() < MIX_BYTES:
            return True
        return self._num_spans > 0 and len(self._open) < MIN_OPEN_PIECES  # The first step does not wait for these.

    def _count_unread_bytes(self) -> int:
        return sum(piece.text.num_bytes * piece.num_unread // len(piece.starts) for piece in self._open)

    def _start_epoch(self, position: Position) -> None:
        self._epoch = position.epoch
        self._num_opened = position.num_opened
        self._num_spans = position.num_spans
        self._pieces_to_reopen = dict(position.open_pieces)
        self._open: list[_OpenPiece] = []
        self._order = np.arange(len(self._pieces), dtype=np.int32)
        np.random.default_rng([self._seed, self._epoch]).shuffle(self._order)
        self._start_loading()

    def _open_loaded(self) -> None:
        """Open what the background thread has loaded, and start it again."""
        assert self._loading is not None
        loaded = self._loading.result()
        self._open += loaded.pieces
        self._num_opened = loaded.num_opened
        self._pieces_to_reopen = {}
        self._start_loading()

    def _start_loading(self) -> None:
        self._loading: Future[_Loaded] | None = None
        if self._pieces_to_reopen or self._num_opened < len(self._order):
            self._loading = run_in_thread(partial(self._load, self.position))

    def _load(self, position: Position) -> _Loaded:
        """Load the pieces that were open before a restart, or else the next one that has text."""
        num_opened = position.num_opened
        if self._pieces_to_reopen:
            pieces = [self._load_piece(index, num_read) for index, num_read in position.open_pieces.items()]
            return _Loaded([piece for piece in pieces if piece is not None], num_opened)
        while num_opened < len(self._order):
            index = int(self._order[num_opened])
            num_opened += 1
            self._pieces.release([*position.open_pieces, index])
            if (piece := self._load_piece(index, 0)) is not None:
                return _Loaded([piece], num_opened)
        return _Loaded([], num_opened)

    def _load_piece(self, index: int, num_read: int) -> _OpenPiece | None:
        """Return None if the piece has nothing left to read."""
        text = TokenizedText(self._pieces.load(index), self.tokenizer)
        if not text.num_bytes:
            return None
        num_sequences = int(text.num_bytes / text.bytes_per_token) // self.seq_len
        span_tokens = self.seq_len * max(1, min(num_sequences, self._span_sequences))

        # Each epoch cuts the piece at other places. The last span continues at the start of the piece.
        rng = np.random.default_rng([self._seed, self._epoch, index])
        starts = text.find_offsets(int(rng.integers(span_tokens)), span_tokens)
        if not len(starts):
            starts = np.zeros(1, np.int64)
        rng.shuffle(starts)
        piece = _OpenPiece(index, text, span_tokens, starts, num_read)
        return piece if piece.num_unread > 0 else None


class TokenBatch(NamedTuple):
    """A batch with one sequence from each of B spans."""

    tokens: Tokens
    """The sequences [B, L + 1]. They include the target of their last token."""
    resets: npt.NDArray[np.bool_]
    """A mask [B] of the rows that start a span. The others continue the batch of `INTERLEAVE_STEPS` steps earlier."""


class BatchStream:
    """An endless stream of batches, for truncated backpropagation through time. Only one thread may use it at a time.

    A background thread encodes the next batch during a step. A GPU would otherwise stand idle for that time.

    Attributes:
        position: The position after the last batch. A stream that starts there skips the rest of the spans that this
            one has begun.
    """

    def __init__(self, spans: SpanStream, batch_size: int) -> None:
        self.spans = spans
        self.position = spans.position
        self._batch_size = batch_size
        # The steps take turns between groups of B spans. A group has the unread rest of each, or None at first.
        self._groups: deque[list[Tokens | None]] = deque([None] * batch_size for _ in range(INTERLEAVE_STEPS))
        self._resets = np.zeros(batch_size, np.bool_)
        self._thread = ThreadPoolExecutor(1, "batches")
        self._prefetch: Future[bool] | None = None

    def wait_until_ready(self, timeout_s: float | None = None) -> bool:
        """Like `SpanStream.wait_until_ready`, for all spans that the next batch needs."""
        if self._prefetch is not None:
            self._prefetch.result()
            self._prefetch = None
        return self._read_spans(timeout_s)

    def wait_until_idle(self, timeout_s: float) -> bool:
        """Wait until no background thread uses the pieces. Return False after a timeout."""
        if self._prefetch is not None:
            wait([self._prefetch])
        return self.spans.wait_until_idle(timeout_s)

    def _read_spans(self, timeout_s: float | None) -> bool:
        """Give each row of the next batch a span, unless it has one. Return False after a timeout."""
        seq_len = self.spans.seq_len
        group = self._groups[0]
        for row, rest in enumerate(group):
            if rest is not None and len(rest) > seq_len:
                continue
            if not self.spans.wait_until_ready(timeout_s):
                return False
            span = self.spans.read_span()
            if rest is None:  # Shorten the first spans by different amounts, so that the rows reset at different steps.
                num_skipped = row * ((len(span) - 1) // seq_len) // self._batch_size
                span = span[num_skipped * seq_len :]
            group[row] = span
            self._resets[row] = True
        return True

    def read_batch(self) -> TokenBatch:
        """Return the next batch, and wait for a download if necessary. Raise `DataError` if the dataset is unusable."""
        self.wait_until_ready()
        seq_len = self.spans.seq_len
        spans = [span for span in self._groups.popleft() if span is not None]
        self._groups.append([span[seq_len:] for span in spans])
        batch = TokenBatch(np.stack([span[: seq_len + 1] for span in spans]), self._resets)
        self._resets = np.zeros(self._batch_size, np.bool_)
        self.position = self.spans.position
        # This thread never waits for a download, so waiting for it cannot make `wait_until_ready` hang.
        self._prefetch = self._thread.submit(self._read_spans, 0.0)
        return batch


def run_in_thread(work: Callable[[], T]) -> Future[T]:
    """Start to load a piece. Unlike with a `ThreadPoolExecutor`, a stalled download lets the process exit."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 (The reading thread raises it.)
            future.set_exception(error)

    threading.Thread(target=run, name=LOADING_THREAD_NAME, daemon=True).start()
    return future


@atexit.register
def _wait_for_loading() -> None:
    """Let the pieces finish loading. Python aborts if a daemon thread returns from compiled code while it exits."""
    deadline_s = time.monotonic() + MAX_EXIT_WAIT_S
    for thread in threading.enumerate():
        if thread.name == LOADING_THREAD_NAME:
            thread.join(max(0.0, deadline_s - time.monotonic()))
