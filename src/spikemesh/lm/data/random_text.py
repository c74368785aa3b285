"""Draw text from random places of a dataset, so that nobody else can know on which text a node measures an update."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import cached_property, partial
from pathlib import Path

import msgspec
import numpy as np

from spikemesh.errors import DataError, DataUnavailable, StoreError
from spikemesh.lm.data.batches import TokenizedText
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.data.listing import PIECE_BYTES
from spikemesh.lm.data.reader import PieceReader
from spikemesh.lm.data.stream import run_in_thread
from spikemesh.lm.tokenizer.protocol import TextTokenizer, Tokens, unmask
from spikemesh.utils.files import write_file_atomic

NUM_KEPT_PIECES = 4
MAX_KEPT_PIECE_BYTES = 2 * PIECE_BYTES
"""Only the start of a piece is kept if it decodes to more than this."""

MAX_EMPTY_PIECES = 64
"""The most pieces that one call reads in search of text. In a large compressed file, only some pieces have any."""


class _Piece(msgspec.Struct):
    dataset_id: str
    index: int
    documents: list[bytes]


class RandomText:
    """A few random pieces of a dataset in memory. Only one thread may use it at a time.

    It has only text that workers may train on. A run's validation set comes from the other text, which is held out.

    A piece is replaced once as much text has been drawn as a piece has. After the first pieces, a node therefore
    downloads about as much as it uses, however often it draws.

    Args:
        open_reader: Returns a reader of the dataset's training files. Listing them may need a server too.
        rng: Chooses the pieces, and the places in them.
        max_wait_s: The longest that all calls together wait for the first piece. Later pieces then load in the
            background, so that an outage holds nobody up. With None, each call waits for the piece that is due.
        path: A file in which to keep the newest piece, so that there is text after a restart during an outage.
        dataset_id: Tells whether the piece in that file is from this dataset.
    """

    def __init__(
        self,
        open_reader: Callable[[], PieceReader],
        rng: np.random.Generator,
        max_wait_s: float | None = None,
        path: Path | None = None,
        dataset_id: str = "",
    ) -> None:
        self._open_reader = open_reader
        self._rng = rng
        self._wait_s = max_wait_s
        self._path = path
        self._dataset_id = dataset_id
        self._pieces: dict[int, list[bytes]] = {}  # The documents of each kept piece, from the oldest to the newest.
        self._empty_pieces = set[int]()  # Only the loading thread uses this and the reader.
        self._loading: Future[_Piece | None] | None = None
        self._failure: DataError = DataUnavailable("the dataset's server has not sent any text yet")
        self._text = ConcatenatedText([])
        self._bytes_until_next_piece = 0
        if path is not None:
            with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
                piece = msgspec.msgpack.decode(path.read_bytes(), type=_Piece)
                if piece.dataset_id == self._dataset_id and piece.documents:
                    self._keep(piece.index, piece.documents)

    @cached_property
    def _reader(self) -> PieceReader:
        return self._open_reader()

    def read_text(self) -> ConcatenatedText:
        """Return the text of the kept pieces, and load one more if that is due.

        Raises:
            DataError: If there is no text yet. With some text, an outage goes unnoticed.
        """
        if self._loading is None and self._bytes_until_next_piece <= 0:
            places = self._rng.random(MAX_EMPTY_PIECES).tolist()
            self._loading = run_in_thread(partial(self._load_piece, places, set(self._pieces)))
        if self._loading is not None and self._wait_for(self._loading):
            self._take_loaded(self._loading)
        if not self._pieces:
            raise self._failure.with_traceback(None)
        return self._text

    def draw_sequences(self, tokenizer: TextTokenizer, num_sequences: int, num_tokens: int) -> Tokens:
        """Return the tokens [num_sequences, num_tokens] at random places. Raise as `read_text` does."""
        text = TokenizedText(self.read_text(), tokenizer)
        starts = self._rng.integers(text.num_bytes, size=num_sequences)
        sequences = text.read(starts.tolist(), num_tokens)
        self._bytes_until_next_piece -= tokenizer.count_bytes(unmask(sequences))
        return sequences

    def _wait_for(self, loading: Future[_Piece | None]) -> bool:
        if self._wait_s is None:
            wait([loading])
        elif not self._pieces:
            start_s = time.monotonic()
            wait([loading], max(0.0, self._wait_s))
            self._wait_s -= time.monotonic() - start_s
        return loading.done()

    def _take_loaded(self, loading: Future[_Piece | None]) -> None:
        self._loading = None
        piece = None
        try:
            piece = loading.result()
        except DataError as error:
            self._failure = error
        if piece is not None:
            self._keep(piece.index, piece.documents)
        elif self._pieces:  # Trying again on every call would only add to a server's load.
            self._bytes_until_next_piece = PIECE_BYTES

    def _load_piece(self, places: list[float], kept: set[int]) -> _Piece | None:
        """Return the first piece with text from one of the `places` on, or None if all text is kept already."""
        num_pieces = len(self._reader.table)
        for place in places:
            if len(kept) + len(self._empty_pieces) >= num_pieces:
                break
            index = int(place * num_pieces)
            while index in kept or index in self._empty_pieces:
                index = (index + 1) % num_pieces
            piece = _Piece(self._dataset_id, index, self._read_piece(index))
            if piece.documents:
                if self._path is not None:
                    with contextlib.suppress(StoreError):  # The text may be private.
                        write_file_atomic(self._path, msgspec.msgpack.encode(piece), private=True)
                return piece
            self._empty_pieces.add(index)
        self._empty_pieces.clear()  # A missing file may return.
        if not kept:
            raise self._explain_emptiness()
        return None

    def _read_piece(self, index: int) -> list[bytes]:
        documents = []
        free_bytes = MAX_KEPT_PIECE_BYTES
        for document in self._reader.iter_documents(index):
            for text in self._reader.get_training_text(document):
                documents.append(text[:free_bytes])
                free_bytes -= len(documents[-1])
                if free_bytes == 0:
                    return documents
        return documents

    def _keep(self, index: int, documents: list[bytes]) -> None:
        self._pieces[index] = documents
        if len(self._pieces) > NUM_KEPT_PIECES:
            del self._pieces[next(iter(self._pieces))]
        if len(self._pieces) == NUM_KEPT_PIECES:
            self._bytes_until_next_piece = max(PIECE_BYTES, sum(map(len, documents)))
        self._text = ConcatenatedText([text for kept in sorted(self._pieces) for text in self._pieces[kept]])

    def _explain_emptiness(self) -> DataError:
        if self._reader.skipped.example is None and self._reader.excluded:
            return DataError("the dataset has no text apart from the run's validation set, which guests may know.")
        return self._reader.explain_emptiness()
