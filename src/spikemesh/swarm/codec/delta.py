"""Encode and decode deltas, the sparse 4-bit weight updates that nodes exchange.

A worker builds a `QuantizedDelta` and encodes it. A receiver validates the bytes with `read_delta`, and adds the
resulting `PackedDelta` to its sum of all updates without unpacking it.

A delta has values (the *sent* values) for only some coordinates. The flat parameter vector is processed in tiles of
whole chunks to bound memory. Each sent value is `codebook[code] * scale`, with a 4-bit code per value and a one-byte
scale per group of 64 values.

An encoded delta is a safetensors file with two byte arrays. "chunks" is a table with one entry per chunk. "sections"
holds one *section* per chunk, with three parts in this order: the codes of the chunk's sent values (two per byte), the
positions of those values within the chunk, and the scales. A third array, "buffers", is present only if the update
carries untrained tensors, such as BatchNorm statistics. See docs/design/wire-format.md for the specification.

Shape letters: K is the number of sent values, C the number of chunks, and G the number of scale groups.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.kernels.delta.codes import (
    GROUP_VALUES,
    MAX_SCALE,
    num_groups,
    pack_codes,
    unpack_codes,
)
from spikemesh.kernels.delta.delta import NUM_FORMS, accumulate, decode_sections, encode_positions
from spikemesh.swarm.codec.quantizer import CODEBOOKS, NUM_CODES, Codebook, dequantize, quantize
from spikemesh.utils.coordinates import (
    CHUNK_COORDINATES,
    compute_chunk_sizes,
    count_chunks,
    find_chunk_bounds,
    iter_tiles,
)
from spikemesh.utils.files.safetensors_header import HEADER_LENGTH, pack_header
from spikemesh.utils.files.scratch import Blob, Scratch

FORMAT = "spikemesh.delta.3"

MAX_COORDINATES = 1 << 32
"""Maximum number of trainable parameters in a run. It bounds the size of every delta."""

MAX_HEADER_BYTES = 512

CHUNK_ENTRY = np.dtype([("form_and_count", "<u4"), ("num_bytes", "<u2")])
"""One entry of the chunk table.

`form_and_count` is `form << 24 | number of sent values`. The *form* says how the positions are encoded: as a bitmap, or
as the gaps between them in a Golomb-Rice code. A third form stores no positions, and means that the whole chunk is
sent. `num_bytes` is the size of the encoded positions.
"""

Bytes = npt.NDArray[np.uint8]
Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class QuantizedDelta:
    """A sparse 4-bit delta in unpacked form.

    Attributes:
        num_coordinates: Length of the parameter vector.
        indices: Strictly ascending coordinates of the sent values [K].
        codes: The codebook index of each sent value [K].
        scales: The encoded scale of each group of up to 64 sent values within a chunk [G].
        codebook: The levels that the codes refer to.
    """

    num_coordinates: int
    indices: Integers
    codes: Bytes
    scales: Bytes
    codebook: Codebook

    @classmethod
    def from_values(
        cls,
        values: npt.NDArray[np.float32],
        indices: Integers,
        num_coordinates: int,
        codebook: Codebook,
        fixed_point_exponent: int,
    ) -> QuantizedDelta:
        """Quantize `values` [K] at the coordinates `indices` [K]. `quantize` documents the arguments and errors."""
        num_sent = np.diff(find_chunk_bounds(indices, num_coordinates))
        codes, scales = quantize(values, num_sent, codebook, fixed_point_exponent)
        return cls(num_coordinates, indices, codes, scales, codebook)

    @classmethod
    def empty(cls, num_coordinates: int, codebook: Codebook) -> QuantizedDelta:
        """Return the delta that changes nothing."""
        no_bytes = np.empty(0, np.uint8)
        return cls(num_coordinates, np.empty(0, np.int64), no_bytes, no_bytes, codebook)

    def __post_init__(self) -> None:
        if not 1 <= self.num_coordinates <= MAX_COORDINATES:
            raise ValueError(f"num_coordinates must be in 1..{MAX_COORDINATES}, got {self.num_coordinates}")
        if self.indices.dtype != np.int64 or self.codes.dtype != np.uint8 or self.scales.dtype != np.uint8:
            raise ValueError("expected int64 indices, uint8 codes and uint8 scales")
        if self.indices.ndim != 1 or (np.diff(self.indices) <= 0).any():
            raise ValueError("indices must be strictly ascending")
        if len(self.indices) and (self.indices[0] < 0 or self.indices[-1] >= self.num_coordinates):
            raise ValueError(f"indices must lie in 0..{self.num_coordinates - 1}")
        num_scales = int(num_groups(self.num_sent).sum())
        if self.codes.shape != self.indices.shape or self.scales.shape != (num_scales,):
            shapes = (self.codes.shape, self.scales.shape)
            raise ValueError(f"expected a code per index and a scale per group of {GROUP_VALUES}, got shapes {shapes}")
        if len(self.indices) and (self.codes.max() >= NUM_CODES or self.scales.max() > MAX_SCALE):
            raise ValueError(f"expected codes below {NUM_CODES} and scales of at most {MAX_SCALE}")

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, QuantizedDelta):
            return NotImplemented
        return encode_delta(self) == encode_delta(other)

    def __hash__(self) -> int:
        return hash(encode_delta(self))

    @cached_property
    def num_sent(self) -> Integers:
        """The number of sent values in each chunk [C]."""
        return np.diff(find_chunk_bounds(self.indices, self.num_coordinates))

    def dequantize(self, fixed_point_exponent: int) -> npt.NDArray[np.float32]:
        """Return the sent values as float32 parameter changes [K], in the order of `indices`."""
        return dequantize(self.codes, self.scales, self.num_sent, self.codebook, fixed_point_exponent)


@dataclass(frozen=True, eq=False)
class PackedDelta:
    """A delta whose sections are still encoded as they were received, possibly in a memory-mapped file.

    It can be added to the sum of all updates without being unpacked (see `crdt.Addend`). Its positions are decoded one
    tile at a time, so that needs a constant amount of memory.
    """

    num_coordinates: int
    forms: Bytes
    """How the positions of each chunk are encoded [C]."""
    num_sent: Integers
    """The number of sent values in each chunk [C]."""
    num_bytes: Integers
    """The size of the encoded positions in each chunk [C]."""
    sections: Bytes
    codebook: Codebook
    buffers: Blob = b""
    """The encoded values of buffers. They have not been validated (see `decode_buffers`)."""

    @cached_property
    def positions(self) -> npt.NDArray[np.uint16]:
        """The sent values' positions within their chunks, chunk after chunk. A fully sent chunk has no entries here.

        Raises:
            InvalidData: If a section is malformed or not canonical.
        """
        return decode_sections(self.forms, self.num_sent, self.num_bytes, self.sections, self.num_coordinates)

    @cached_property
    def _section_offsets(self) -> Integers:
        return np.concatenate([[0], np.cumsum(_count_section_bytes(self.num_sent, self.num_bytes))])

    def get_tile(self, span: slice) -> PackedDelta:
        """Return the coordinates `span`, which must consist of whole chunks, as a delta of their own."""
        size = span.stop - span.start
        if size == self.num_coordinates:
            return self
        chunks = slice(span.start // CHUNK_COORDINATES, count_chunks(span.stop))
        start = self._section_offsets[chunks.start]
        stop = self._section_offsets[chunks.stop]
        return PackedDelta(
            num_coordinates=size,
            forms=self.forms[chunks],
            num_sent=self.num_sent[chunks],
            num_bytes=self.num_bytes[chunks],
            sections=self.sections[start:stop],
            codebook=self.codebook,
        )

    def touched_chunks(self) -> list[int]:
        return [int(chunk) for chunk in np.flatnonzero(self.num_sent)]

    def add_to(self, weight: int, before: Sequence[Integers], after: Sequence[Integers]) -> None:
        """Write `before + weight * delta` to `after`, as described in `Addend.add_to`."""
        accumulate(
            self.num_sent,
            self.num_bytes,
            self.num_coordinates,
            self.positions,
            self.sections,
            self.codebook.level_array,
            weight,
            before,
            after,
        )

    def unpack(self) -> QuantizedDelta:
        """Unpack the indices, codes and scales into separate arrays."""
        position_offset = 0
        offset = 0
        indices = [np.empty(0, np.int64)]
        codes = [np.empty(0, np.uint8)]
        scales = [np.empty(0, np.uint8)]
        groups_per_chunk = num_groups(self.num_sent)
        sizes = compute_chunk_sizes(self.num_coordinates)
        for chunk, (count, size) in enumerate(zip(self.num_sent, sizes, strict=True)):
            if count == size:
                local_indices = np.arange(size)
            else:
                local_indices = self.positions[position_offset : position_offset + count].astype(np.int64)
                position_offset += count
            indices.append(local_indices + chunk * CHUNK_COORDINATES)
            code_bytes = (count + 1) // 2
            codes.append(unpack_codes(self.sections[offset : offset + code_bytes], count))
            offset += code_bytes + self.num_bytes[chunk]
            scales.append(self.sections[offset : offset + groups_per_chunk[chunk]])
            offset += groups_per_chunk[chunk]
        return QuantizedDelta(
            self.num_coordinates, np.concatenate(indices), np.concatenate(codes), np.concatenate(scales), self.codebook
        )


def max_delta_bytes(num_coordinates: int) -> int:
    """Return an upper bound on the size of a delta without buffers. Positions need at most one bit per coordinate."""
    code_bytes = (num_coordinates + 1) // 2
    position_bytes = (num_coordinates + 7) // 8
    scale_bytes = (num_coordinates + GROUP_VALUES - 1) // GROUP_VALUES
    return _max_prefix_bytes(num_coordinates) + code_bytes + position_bytes + scale_bytes


def _max_prefix_bytes(num_coordinates: int) -> int:
    """Return an upper bound on the size of what precedes the sections: the header and the chunk table."""
    return HEADER_LENGTH.size + MAX_HEADER_BYTES + count_chunks(num_coordinates) * CHUNK_ENTRY.itemsize


def encode_delta(delta: QuantizedDelta) -> bytes:
    """Return the only valid encoding of `delta`. Nodes identify the delta by the BLAKE3 hash of these bytes."""
    table, sections = _encode_body(delta)
    header = _encode_header(delta.num_coordinates, delta.codebook, [len(table), len(sections), 0])
    return b"".join((header, table, sections))


def encode_tiles(
    tiles: Iterable[QuantizedDelta], num_coordinates: int, folder: Path | None = None, buffers: bytes = b""
) -> Blob:
    """Encode a delta from its consecutive tiles, holding only one at a time. The result equals `encode_delta`'s.

    Args:
        tiles: Deltas with one codebook. All but the last must consist of whole chunks.
        num_coordinates: The total length of the tiles.
        folder: Where the temporary file goes, if the delta is too large to build in memory.
        buffers: Encoded values of buffers, which the delta then carries too.
    """
    scratch = Scratch(max_delta_bytes(num_coordinates) + len(buffers), folder)
    table = bytearray()
    # The header and the chunk table come first, but depend on the sections. Reserve their maximum size.
    sections_start = _max_prefix_bytes(num_coordinates)
    end = sections_start
    for tile in tiles:
        entries, sections = _encode_body(tile)
        scratch.write(end, sections)
        table += entries
        end += len(sections)
    scratch.write(end, buffers)
    header = _encode_header(num_coordinates, tile.codebook, [len(table), end - sections_start, len(buffers)])
    start = sections_start - len(header) - len(table)
    scratch.write(start, header + table)
    return scratch.view(start, end + len(buffers) - start)


def _encode_body(delta: QuantizedDelta) -> tuple[bytes, bytes]:
    """Return the chunk table and the sections."""
    encoded = encode_positions(delta.indices, delta.num_coordinates)
    chunks = np.empty(len(encoded.forms), CHUNK_ENTRY)
    chunks["form_and_count"] = (encoded.forms.astype(np.uint32) << 24) | encoded.num_sent.astype(np.uint32)
    chunks["num_bytes"] = encoded.num_bytes
    sections = list[Bytes]()
    code_offset = 0
    position_offset = 0
    scale_offset = 0
    counts = zip(
        encoded.num_sent.tolist(), encoded.num_bytes.tolist(), num_groups(encoded.num_sent).tolist(), strict=True
    )
    for num_sent, num_bytes, num_scales in counts:
        sections.append(pack_codes(delta.codes[code_offset : code_offset + num_sent]))
        sections.append(encoded.data[position_offset : position_offset + num_bytes])
        sections.append(delta.scales[scale_offset : scale_offset + num_scales])
        code_offset += num_sent
        position_offset += num_bytes
        scale_offset += num_scales
    return chunks.tobytes(), np.concatenate(sections).tobytes()


def read_delta(data: Blob, *, num_coordinates: int, max_buffer_bytes: int = 0) -> PackedDelta:
    """Validate an encoded delta and return it in packed form.

    Only the exact (canonical) bytes that `encode_delta` would produce are accepted. Every size is checked before memory
    is allocated, and only the chunk table and one tile are decoded at a time.

    Args:
        data: Untrusted bytes.
        num_coordinates: Length of the run's parameter vector.
        max_buffer_bytes: The most that the run's buffers may add to the delta.

    Raises:
        InvalidData: If `data` is malformed, out of range or not canonical.
    """
    delta = open_delta(data, num_coordinates=num_coordinates, max_buffer_bytes=max_buffer_bytes)
    for span in iter_tiles(num_coordinates):
        _ = delta.get_tile(span).positions  # Decoding the positions validates the tile's sections.
    return delta


def open_delta(data: Blob, *, num_coordinates: int, max_buffer_bytes: int = 0) -> PackedDelta:
    """Like `read_delta`, but validate each section only when it is used. This saves a pass over a stored delta."""
    max_bytes = max_delta_bytes(num_coordinates) + max_buffer_bytes
    if len(data) > max_bytes:
        raise InvalidData(f"a delta of this run has at most {max_bytes} bytes, got {len(data)}")
    body_offset = _read_body_offset(data)
    forms, num_sent, num_bytes = _read_chunk_table(data, body_offset, num_coordinates)
    sections_offset = body_offset + len(forms) * CHUNK_ENTRY.itemsize
    sections_bytes = int(_count_section_bytes(num_sent, num_bytes).sum())
    buffers_offset = sections_offset + sections_bytes
    if not 0 <= len(data) - buffers_offset <= max_buffer_bytes:
        raise InvalidData(
            f"a delta with {num_sent.sum()} sent values needs {sections_bytes} bytes of sections, "
            f"got {len(data) - sections_offset}"
        )

    # The header is never parsed. It must equal the one that this node would write for one of the codebooks.
    header = bytes(data[:body_offset])
    lengths = [sections_offset - body_offset, sections_bytes, len(data) - buffers_offset]
    codebook = next((book for book in CODEBOOKS.values() if f'"codebook":"{book.name}"'.encode() in header), None)
    if codebook is None or header != _encode_header(num_coordinates, codebook, lengths):
        raise InvalidData(f"not a {FORMAT} header for {num_coordinates} coordinates: {header[8:]!r:.200}")
    sections = np.frombuffer(data, np.uint8, sections_bytes, sections_offset)
    return PackedDelta(num_coordinates, forms, num_sent, num_bytes, sections, codebook, data[buffers_offset:])


def _count_section_bytes(num_sent: Integers, num_bytes: Integers) -> Integers:
    code_bytes = (num_sent + 1) // 2
    return code_bytes + num_bytes + num_groups(num_sent)


def _encode_header(num_coordinates: int, codebook: Codebook, lengths: list[int]) -> bytes:
    metadata = {"coordinates": str(num_coordinates), "format": FORMAT, "codebook": codebook.name}
    table_bytes, sections_bytes, buffer_bytes = lengths
    entries = [("chunks", "U8", (table_bytes,), table_bytes), ("sections", "U8", (sections_bytes,), sections_bytes)]
    if buffer_bytes:
        entries.append(("buffers", "U8", (buffer_bytes,), buffer_bytes))
    return pack_header(entries, metadata)


def _read_body_offset(data: Blob) -> int:
    """Return the offset of the first byte after the safetensors header."""
    if len(data) < HEADER_LENGTH.size:
        raise InvalidData(f"a delta must have at least {HEADER_LENGTH.size} bytes, got {len(data)}")
    (length,) = HEADER_LENGTH.unpack_from(data)
    if length > min(MAX_HEADER_BYTES, len(data) - HEADER_LENGTH.size):
        raise InvalidData(
            f"the delta's header length is {length} bytes, but at most {MAX_HEADER_BYTES} are allowed and the whole "
            f"delta has {len(data)} bytes"
        )
    return HEADER_LENGTH.size + int(length)


def _read_chunk_table(data: Blob, body_offset: int, num_coordinates: int) -> tuple[Bytes, Integers, Integers]:
    """Validate the chunk table. Return each chunk's form, number of sent values and size of encoded positions."""
    num_chunks = count_chunks(num_coordinates)
    if len(data) - body_offset < num_chunks * CHUNK_ENTRY.itemsize:
        raise InvalidData(f"the delta's {len(data) - body_offset}-byte body cannot hold a table of {num_chunks} chunks")
    chunks = np.frombuffer(data, CHUNK_ENTRY, num_chunks, body_offset)
    forms = chunks["form_and_count"] >> 24
    counts = chunks["form_and_count"] & 0xFFFFFF
    if (forms >= NUM_FORMS).any() or (counts > compute_chunk_sizes(num_coordinates)).any():
        raise InvalidData("a chunk of the delta has an unknown form, or more sent values than it has coordinates")
    return forms.astype(np.uint8), counts.astype(np.int64), chunks["num_bytes"].astype(np.int64)
