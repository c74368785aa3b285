"""Align the rows of embeddings and LM heads by token, for merging models with different vocabularies.

The output uses the token ids of one *reference* vocabulary. Normally this is the vocabulary of the *base*, the model
that the inputs were fine-tuned from. Without a base, the reference is the input vocabulary with the smallest hash, so
that the input order does not matter. In `union` mode, tokens that an input has but the reference lacks are appended to
the output vocabulary. A checkpoint that lacks a token does not contribute to that token's row.

An embedding can have more rows than there are tokens. These *padding* rows cannot be matched by token. The padding
rows of checkpoints with the reference vocabulary are merged by row number. Those of other checkpoints are dropped.

The functions work on *tables*, each of which holds the tensors of one checkpoint by name. Rows are reordered as they
are read, one *tile* (a contiguous range of elements) at a time, so no tensor is copied in full.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.hf.auxiliary_files import AuxFile
from spikemesh.checkpoint.hf.tensor_names import EMBEDDINGS, HEADS, TensorTable, bias_to_weight_name
from spikemesh.checkpoint.hf.vocabulary import Vocabulary, extend_tokenizer
from spikemesh.checkpoint.io.source import Tensor, TensorView
from spikemesh.checkpoint.io.tiles import Tile
from spikemesh.errors import CheckpointError

RowMap = npt.NDArray[np.int64]
"""For each output row, the index of the checkpoint's row for the same token, or `MISSING`."""
MISSING = -1
LAYER_OR_POSITION = re.compile(r"(^|\.)\d+\.|pos|wpe")
"""Matches the names of tensors in numbered layers, and of position embeddings.

The rows of such a tensor never stand for tokens, even if the number of rows happens to equal the vocabulary size.
"""


@dataclass(frozen=True, kw_only=True)
class AlignedTensor(TensorView):
    """A view of a tensor with its rows in output order. Rows that the tensor lacks read as zeros."""

    has_row: npt.NDArray[np.bool_] = field(compare=False, repr=False)
    """For each output row, whether the stored tensor has that row."""


@dataclass(frozen=True)
class RowRun:
    """A range of a tensor's elements (`tile`). Each checkpoint has either all rows in the range or none of them."""

    tile: Tile
    sources: tuple[int, ...]
    """The indices of the inputs that have these rows, in ascending order."""
    has_base: bool


@dataclass(frozen=True, kw_only=True)
class AlignmentReport:
    """A summary of a vocabulary alignment, for the merge report."""

    tokenizer: Path
    """The file of the reference vocabulary."""
    tensors: tuple[str, ...]
    num_rows: int
    num_tokens: int
    """The number of rows that have a token. The remaining rows are padding."""
    added: tuple[str, ...]
    """The tokens appended to the reference vocabulary in `union` mode."""
    dropped: Mapping[str, tuple[str, ...]]
    """The tokens of each checkpoint that are absent from the output, by checkpoint path."""


@dataclass(frozen=True, kw_only=True)
class VocabAlignment:
    """The vocabularies of a merge's inputs and base, and the output vocabulary derived from them."""

    mode: str = "base"
    """`base` keeps only the reference vocabulary, and `union` keeps the tokens of all inputs."""
    inputs: Sequence[Vocabulary]
    base: Vocabulary | None = None

    @cached_property
    def tokens(self) -> Mapping[str, int]:
        """The output's token ids. New tokens are appended in sorted order, so the input order does not matter."""
        own = self.reference.tokens
        new = sorted({token for v in self.inputs for token in v.tokens} - own.keys()) if self.mode == "union" else []
        return {**own, **{token: token_id for token_id, token in enumerate(new, self.reference.num_ids)}}

    @cached_property
    def reference(self) -> Vocabulary:
        """The vocabulary whose token ids the output uses.

        In `union` mode, if one vocabulary already contains the tokens of all others, it is chosen even if it is not the
        base's. The output can then use that vocabulary's tokenizer files unchanged.
        """
        inputs = sorted(self.inputs, key=lambda vocabulary: (vocabulary.digest, str(vocabulary.path)))
        ranked = inputs if self.base is None else [self.base, *inputs]
        if self.mode != "union":
            return ranked[0]
        num_tokens = len({token for vocabulary in ranked for token in vocabulary.tokens})
        return next((vocabulary for vocabulary in ranked if len(vocabulary.tokens) == num_tokens), ranked[0])

    def require_compatible(self) -> None:
        """Raise `CheckpointError` if the tokenizers are too different for their tokens to be matched by string."""
        vocabularies = [*self.inputs, self.base or self.reference]
        if self.mode == "union" and (
            self.reference.pipeline_hash is None or len({v.pipeline_hash for v in vocabularies}) > 1
        ):
            self._reject_union(vocabularies)
        known = {v.is_byte_level: v for v in vocabularies if v.is_byte_level is not None}
        if len(known) > 1:
            raise CheckpointError(
                f"{known[True].path} is a byte-level tokenizer and {known[False].path} is not, so equal token strings "
                "have different meanings. Merge models that use the same kind of tokenizer."
            )

    def build_tokenizer_files(self, aux_files: Mapping[str, AuxFile]) -> Mapping[str, bytes]:
        """Add the new tokens to the reference tokenizer, and return the new contents of its files by name.

        `aux_files` are the config and tokenizer files of the model that has the reference vocabulary.
        """
        new = {token: token_id for token, token_id in self.tokens.items() if token not in self.reference.tokens}
        return extend_tokenizer(aux_files, new, self.inputs)

    @property
    def has_new_tokens(self) -> bool:
        """Whether the output has tokens that the reference vocabulary lacks."""
        return len(self.tokens) > len(self.reference.tokens)

    def _reject_union(self, vocabularies: Sequence[Vocabulary]) -> None:
        other = next((v for v in vocabularies if v.pipeline_hash != self.reference.pipeline_hash), self.reference)
        raise CheckpointError(
            f"--vocab union needs tokenizers that differ only in their added tokens, but {other.path} splits text "
            f"differently from {self.reference.path}. Use --vocab base to keep a single vocabulary."
        )

    def align(
        self, tables: Sequence[TensorTable], base: TensorTable | None, is_excluded: Callable[[str], bool]
    ) -> tuple[list[TensorTable], TensorTable | None, AlignmentReport]:
        """Reorder the rows of all embeddings and LM heads to match the output vocabulary.

        Args:
            tables: One table for each vocabulary in `inputs`.
            base: The base's table, if the merge has a base.
            is_excluded: Returns whether the tensor with this name is excluded from the merge.

        Returns:
            The aligned tables, the aligned base, and a report.

        Raises:
            CheckpointError: If there is no embedding or head, or if such a tensor has too few rows for its tokenizer.
        """
        pairs = list(zip(tables, self.inputs, strict=True))
        if base is not None and self.base is not None:
            pairs.append((base, self.base))
        names = {name for table, vocabulary in pairs for name in _find_token_tensors(table, vocabulary, is_excluded)}
        candidates = [(table, _find_vocab_sized(table, vocabulary, names)) for table, vocabulary in pairs]
        others = {name for table, sized in candidates for name in table.tensors.keys() - sized}
        names |= {name for _, sized in candidates for name in sized if name not in others and not is_excluded(name)}
        if not names:
            raise CheckpointError("--vocab has nothing to align: none of the tensors is an embedding or an LM head.")
        num_rows = self._count_rows(pairs, names)
        aligned = [self._align_table(table, vocabulary, names, num_rows) for table, vocabulary in pairs]
        report = AlignmentReport(
            tokenizer=self.reference.path,
            tensors=tuple(sorted(names)),
            num_rows=num_rows,
            num_tokens=len(self.tokens),
            added=tuple(token for token in self.tokens if token not in self.reference.tokens),
            dropped={
                str(table.checkpoint.path): tuple(sorted(dropped))
                for table, vocabulary in pairs
                if (dropped := vocabulary.tokens.keys() - self.tokens.keys())
            },
        )
        return aligned[: len(tables)], aligned[-1] if len(aligned) > len(tables) else base, report

    def get_tokens(self, rows: npt.NDArray[np.bool_]) -> list[str]:
        """Return the tokens of the output rows selected by the boolean mask `rows`."""
        return [token for token, token_id in self.tokens.items() if rows[token_id]] if rows.any() else []

    def _count_rows(self, pairs: Sequence[tuple[TensorTable, Vocabulary]], names: set[str]) -> int:
        """Return the number of output rows: as many as the reference model has, or more if new tokens need them."""
        sizes = [
            _get_num_rows(table.tensors[name])
            for table, vocabulary in pairs
            for name in names & table.tensors.keys()
            if vocabulary.digest == self.reference.digest
            and (self.reference is not self.base or vocabulary is self.base)
        ]
        return max(*sizes, *(token_id + 1 for token_id in self.tokens.values()))

    def _align_table(self, table: TensorTable, vocabulary: Vocabulary, names: set[str], num_rows: int) -> TensorTable:
        tensors = dict(table.tensors)
        for name in names & table.tensors.keys():
            _require_rows(table, vocabulary, tensors[name])
            rows = self._build_row_map(vocabulary, _get_num_rows(tensors[name]), num_rows)
            tensors[name] = _reorder_rows(tensors[name], rows)
        return replace(table, tensors=tensors)

    def _build_row_map(self, vocabulary: Vocabulary, height: int, num_rows: int) -> RowMap:
        rows = np.full(num_rows, MISSING, np.int64)
        if vocabulary.digest == self.reference.digest:
            rows[: min(height, num_rows)] = np.arange(min(height, num_rows))
            # Appended tokens take over the ids of the first padding rows. This checkpoint lacks these tokens.
            rows[self.reference.num_ids :][: len(self.tokens) - len(self.reference.tokens)] = MISSING
            return rows
        for token, token_id in self.tokens.items():
            rows[token_id] = vocabulary.tokens.get(token, MISSING)
        return rows


def _find_token_tensors(
    table: TensorTable, vocabulary: Vocabulary, is_excluded: Callable[[str], bool]
) -> Iterator[str]:
    """Yield the names of embeddings and LM heads.

    Other layers can also have a name such as `output.weight`. A tensor therefore counts as a head only if it has at
    least as many rows as there are token ids.
    """
    for name, tensor in table.tensors.items():
        if tensor.dtype.kind != "float" or not tensor.shape or is_excluded(name):
            continue
        is_large = _get_num_rows(tensor) >= vocabulary.num_ids
        if EMBEDDINGS.fullmatch(name) or (is_large and HEADS.fullmatch(bias_to_weight_name(name))):
            _require_rows(table, vocabulary, tensor)
            yield name


def _find_vocab_sized(table: TensorTable, vocabulary: Vocabulary, known: set[str]) -> list[str]:
    """Return the names of tensors that have as many rows as an embedding or LM head, such as a head's bias.

    `known` holds the names of the embeddings and heads.
    """
    floats = {name: t for name, t in table.tensors.items() if t.dtype.kind == "float" and t.shape}
    matrices = [t for name, t in floats.items() if name in known or name.endswith(".embeddings.weight")]
    heights = {t.shape[0] for t in matrices if t.shape[0] >= vocabulary.num_ids}
    # Ignore a row count that is also some layer's column count. It could be the hidden size, which many unrelated
    # tensors have as their row count too.
    heights -= {width for t in floats.values() if not _is_row_vector(t) for width in t.shape[1:]}
    return [
        name
        for name, tensor in floats.items()
        if _get_num_rows(tensor) in heights and not LAYER_OR_POSITION.search(name)
    ]


def _is_row_vector(tensor: Tensor) -> bool:
    """Detect a bias of shape [1, vocab_size], such as BART's `final_logits_bias`."""
    return tensor.name.endswith("_bias") and tensor.shape[:-1] == (1,)


def _get_num_rows(tensor: Tensor) -> int:
    """Return the size of the dimension that is indexed by token id."""
    return tensor.shape[-1 if _is_row_vector(tensor) else 0]


def _require_rows(table: TensorTable, vocabulary: Vocabulary, tensor: Tensor) -> None:
    if tensor.dtype.kind != "float" or not tensor.shape or _get_num_rows(tensor) < vocabulary.num_ids:
        raise CheckpointError(
            f"{tensor.name[:200]!r} in {table.checkpoint.path} is {tensor.describe()}, but {vocabulary.path} has token "
            f"ids up to {vocabulary.num_ids - 1}. The tokenizer does not belong to this model. Replace it with the "
            "tokenizer that the model was trained with."
        )


def _reorder_rows(tensor: Tensor, rows: RowMap) -> Tensor:
    if len(rows) == _get_num_rows(tensor) and np.array_equal(rows, np.arange(len(rows))):
        return tensor
    row_bytes = tensor.size_bytes // _get_num_rows(tensor) if _get_num_rows(tensor) else 0
    return AlignedTensor(
        name=tensor.name,
        dtype=tensor.dtype,
        shape=(1, len(rows)) if _is_row_vector(tensor) else (len(rows), *tensor.shape[1:]),
        read=partial(_read_reordered, tensor, rows, row_bytes),
        has_row=rows != MISSING,
    )


def _read_reordered(tensor: Tensor, rows: RowMap, row_bytes: int, start: int, out: memoryview) -> None:
    """Fill `out` with the bytes of the reordered tensor, beginning at byte `start`.

    Rows that are adjacent in the file are read with a single call. Missing rows are filled with zeros.
    """
    end = start + len(out)
    first, last = start // row_bytes, -(-end // row_bytes)
    chosen = rows[first:last]
    is_contiguous = np.where(chosen[:-1] == MISSING, chosen[1:] == MISSING, chosen[1:] == chosen[:-1] + 1)
    bounds = [0, *(np.flatnonzero(~is_contiguous) + 1).tolist(), last - first]
    for begin, stop in pairwise(bounds):
        low, high = max(start, (first + begin) * row_bytes), min(end, (first + stop) * row_bytes)
        part = out[low - start : high - start]
        if chosen[begin] == MISSING:
            part[:] = bytes(len(part))
        else:
            tensor.read(int(chosen[begin]) * row_bytes + low - (first + begin) * row_bytes, part)


@dataclass(frozen=True)
class RowCoverage:
    """Which rows of one output tensor each input (`sources`) and the base have, as one boolean mask per checkpoint."""

    sources: Sequence[npt.NDArray[np.bool_]]
    base: npt.NDArray[np.bool_] | None
    row_elements: int

    def iter_runs(self, tile: Tile) -> Iterator[RowRun]:
        """Split a tile into runs. A new run starts wherever the set of checkpoints that have the row changes."""
        first, end = tile.start // self.row_elements, tile.start + tile.count
        last = -(-end // self.row_elements)
        flags = np.array([has_row[first:last] for has_row in (*self.sources, *self._base_masks)])
        bounds = [0, *(np.flatnonzero((flags[:, 1:] != flags[:, :-1]).any(axis=0)) + 1).tolist(), last - first]
        for begin, stop in pairwise(bounds):
            low = max(tile.start, (first + begin) * self.row_elements)
            high = min(end, (first + stop) * self.row_elements)
            present = flags[: len(self.sources), begin]
            indices = tuple(np.flatnonzero(present).tolist())
            yield RowRun(Tile(low, high - low), indices, bool(self.base is not None and flags[-1, begin]))

    @property
    def _base_masks(self) -> Sequence[npt.NDArray[np.bool_]]:
        return () if self.base is None else (self.base,)

    @property
    def uncovered(self) -> npt.NDArray[np.bool_]:
        """The mask of rows that no checkpoint has."""
        covered: npt.NDArray[np.bool_] = np.logical_or.reduce([*self.sources, *self._base_masks])
        return ~covered


def compute_row_coverage(sources: Sequence[Tensor], base: Tensor | None) -> RowCoverage | None:
    """Return which tensors have which rows, or None in the usual case that every tensor has every row."""
    bases = [] if base is None else [base]
    if not any(isinstance(tensor, AlignedTensor) and not tensor.has_row.all() for tensor in (*sources, *bases)):
        return None
    first = sources[0] if sources else bases[0]
    return RowCoverage(
        [_get_row_mask(tensor) for tensor in sources],
        None if base is None else _get_row_mask(base),
        first.num_elements // _get_num_rows(first),
    )


def _get_row_mask(tensor: Tensor) -> npt.NDArray[np.bool_]:
    return tensor.has_row if isinstance(tensor, AlignedTensor) else np.ones(_get_num_rows(tensor), np.bool_)
