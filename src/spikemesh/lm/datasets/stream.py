"""The order in which one worker reads a dataset.

A worker shuffles the pieces by its own seed. It keeps several of them open, and takes *spans*, which are runs of
consecutive tokens, from them in a random order. No span is read twice before all have been read, which ends an *epoch*.
Workers do not coordinate, so they overlap only by chance: by 5 % once they have read a tenth of a dataset together.

A background thread loads the next piece. The open pieces serve as a reserve, so a short outage costs no time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

import msgspec
import numpy as np

from spikemesh.errors import DataError
from spikemesh.lm.data.batches import TokenizedText, count_spans, find_span
from spikemesh.lm.datasets.pieces import MAX_PIECE_BYTES, Piece
from spikemesh.lm.tokenizer.bpe import Tokenizer, Tokens

MIX_BYTES = 32 << 20
"""An epoch starts once this much text is open, and further pieces are opened to keep this much of it unread."""
MIN_OPEN_PIECES = 4
MAX_OPEN_PIECES = 8


class Pieces(Protocol):
    """The part of `PieceCache` that a stream uses."""

    id: str

    def __len__(self) -> int: ...

    def load(self, index: int) -> Piece: ...

    def release(self, needed: Collection[int]) -> None: ...

    def explain_emptiness(self) -> DataError: ...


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
    epoch: int = 0
    num_opened: int = 0
    num_spans: int = 0
    open_pieces: dict[int, int] = {}


@dataclass
class _OpenPiece:
    index: int
    text: TokenizedText
    span_bytes: int
    num_read: int

    @property
    def num_unread(self) -> int:
        return count_spans(self.text.num_bytes, self.span_bytes) - self.num_read


class _Loaded(NamedTuple):
    """The result of the background thread: the pieces to open, and `Position.num_opened` after that."""

    pieces: list[_OpenPiece]
    num_opened: int


class SpanStream:
    """An endless stream of spans from a dataset. Only one thread may use it at a time.

    For a dataset that is open all at once, the spans follow from the seed alone. For a larger one, their order also
    depends on when downloads finish.

    Args:
        span_tokens: The number of tokens from the start of one span to that of the next. A span has one more, which
            is the target of the last.
        seed: This worker's seed.
        position: Where to continue. If the dataset has changed since, a new epoch starts.
    """

    def __init__(
        self, pieces: Pieces, tokenizer: Tokenizer, *, span_tokens: int, seed: int, position: Position | None = None
    ) -> None:
        self._pieces = pieces
        self._tokenizer = tokenizer
        self._span_tokens = span_tokens
        self._seed = seed
        if position is None:
            position = Position(dataset=pieces.id)
        elif position.dataset != pieces.id:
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

    def is_ready(self, num_spans: int) -> bool:
        """Return whether `num_spans` spans can be read without waiting for a download.

        If fewer are left in this epoch, the answer applies only to those.

        Raises:
            DataError: If the dataset is unusable.
        """
        while self._loading is not None and self._loading.done():
            if not self._wants_piece() and self._has_spans(num_spans):
                break
            self._open_loaded()
        if self._loading is not None:
            return self._has_spans(num_spans)
        if self._open:
            return True
        if self._num_spans == 0:
            raise self._pieces.explain_emptiness()
        self._start_epoch(Position(dataset=self._pieces.id, epoch=self._epoch + 1))
        return False

    def read_span(self) -> Tokens:
        """Return the next span [span_tokens + 1], and wait for a download if necessary. Raise as `is_ready` does."""
        while not self.is_ready(1):
            self._open_loaded()
        rng = np.random.default_rng([self._seed, self._epoch, self._num_spans])
        piece = self._open[rng.integers(len(self._open))]
        piece_seed = [self._seed, self._epoch, piece.index]
        start = find_span(piece.text.num_bytes, piece.span_bytes, piece_seed, piece.num_read)
        (tokens,) = piece.text.read([start], self._span_tokens + 1)
        self._num_spans += 1
        piece.num_read += 1
        if piece.num_unread <= 0:
            self._open.remove(piece)
        return np.asarray(tokens)

    def _has_spans(self, num_spans: int) -> bool:
        # The first spans of an epoch would all come from one piece if they did not wait for the others.
        is_filling = self._num_spans == 0 and self._wants_piece()
        return not is_filling and sum(piece.num_unread for piece in self._open) >= num_spans

    def _wants_piece(self) -> bool:
        open_bytes = sum(piece.text.num_bytes for piece in self._open)
        if len(self._open) >= MAX_OPEN_PIECES or open_bytes >= MAX_PIECE_BYTES:
            return False
        if self._count_unread_bytes() < MIX_BYTES:
            return True
        return self._num_spans > 0 and len(self._open) < MIN_OPEN_PIECES  # The first step does not wait for these.

    def _count_unread_bytes(self) -> int:
        return sum(piece.num_unread * piece.span_bytes for piece in self._open)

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
        """Wait for the background thread, open what it has loaded, and start it again."""
        assert self._loading is not None
        loaded = self._loading.result()
        self._open += loaded.pieces
        self._num_opened = loaded.num_opened
        self._pieces_to_reopen = {}
        self._start_loading()

    def _start_loading(self) -> None:
        self._loading: Future[_Loaded] | None = None
        if self._pieces_to_reopen or self._num_opened < len(self._order):
            self._loading = _run_in_thread(partial(self._load, self.position))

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
        text = self._pieces.load(index).train
        if not len(text):
            return None
        tokenized = TokenizedText(text, self._tokenizer)
        piece = _OpenPiece(index, tokenized, tokenized.estimate_bytes(self._span_tokens), num_read)
        return piece if piece.num_unread > 0 else None


def _run_in_thread(work: Callable[[], _Loaded]) -> Future[_Loaded]:
    """Unlike with a `ThreadPoolExecutor`, a stalled download does not keep the process from exiting."""
    future: Future[_Loaded] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 (The reading thread raises it.)
            future.set_exception(error)

    threading.Thread(target=run, name="dataset", daemon=True).start()
    return future
