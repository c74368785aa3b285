"""A delta as bytes. `docs/design/wire-format.md` is the specification; this file follows it from top to bottom.

Letters: A coordinate, K sent, C chunk, G scale group.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import numpy.typing as npt

from spikemesh.codec.quantiser import CODEBOOKS, NUM_CODES, Codebook, dequantise, quantise
from spikemesh.coordinates import CHUNK_COORDINATES, chunk_bounds, chunk_sizes, num_chunks
from spikemesh.crdt import Delta
from spikemesh.errors import InvalidData
from spikemesh.files.safetensors_header import HEADER_LENGTH, pack_header
from spikemesh.kernels.delta.codes import GROUP_VALUES, MAX_SCALE, num_groups, pack_codes, quanta, unpack_codes
from spikemesh.kernels.delta.delta import decode_sections, encode_positions, fold
from spikemesh.kernels.delta.positions_twin import NUM_FORMS

FORMAT = "spikemesh.delta.3"

MAX_COORDINATES = 1 << 32
"""Of one run; every size below follows from it."""

MAX_HEADER_BYTES = 512

CHUNK_ENTRY = np.dtype([("form_and_count", "<u4"), ("num_bytes", "<u2")])
"""One per chunk: form << 24 | number of sent coordinates, and the size of its positions."""

Bytes = npt.NDArray[np.uint8]
Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class QuantisedDelta:
    """What a delta's bytes say: `codes` [K] at the ascending coordinates `indices` [K], and `scales` [G].

    A scale is that of up to 64 values that are sent to one chunk.
    """

    num_coordinates: int
    indices: Integers
    codes: Bytes
    scales: Bytes
    codebook: Codebook

    @classmethod
    def of(
        cls,
        values: npt.NDArray[np.float32],
        indices: Integers,
        num_coordinates: int,
        codebook: Codebook,
        grid_exponent: int,
    ) -> QuantisedDelta:
        """What is nearest to `values` [K] at `indices` [K]. `ValueError` as for `quantise`."""
        num_sent = np.diff(chunk_bounds(indices, num_coordinates))
        return cls(num_coordinates, indices, *quantise(values, num_sent, codebook, grid_exponent), codebook)

    def __post_init__(self) -> None:
        if not 1 <= self.num_coordinates <= MAX_COORDINATES:
            raise ValueError(f"a run has 1..{MAX_COORDINATES} coordinates, got {self.num_coordinates}")
        if self.indices.dtype != np.int64 or self.codes.dtype != np.uint8 or self.scales.dtype != np.uint8:
            raise ValueError("expected int64 indices, uint8 codes and uint8 scales")
        if self.indices.ndim != 1 or (np.diff(self.indices) <= 0).any():
            raise ValueError("indices must be strictly ascending")
        if len(self.indices) and (self.indices[0] < 0 or self.indices[-1] >= self.num_coordinates):
            raise ValueError(f"indices must lie in 0..{self.num_coordinates - 1}")
        shapes = self.codes.shape, self.scales.shape
        if shapes != (self.indices.shape, (int(num_groups(self.num_sent).sum()),)):
            raise ValueError(f"expected a code per index and a scale per group of {GROUP_VALUES}, got shapes {shapes}")
        if len(self.indices) and (self.codes.max() >= NUM_CODES or self.scales.max() > MAX_SCALE):
            raise ValueError(f"expected codes below {NUM_CODES} and scales of at most {MAX_SCALE}")

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, QuantisedDelta):
            return NotImplemented
        return encode_delta(self) == encode_delta(other)

    def __hash__(self) -> int:
        return hash(encode_delta(self))

    @cached_property
    def num_sent(self) -> Integers:
        """Per chunk [C]."""
        return np.diff(chunk_bounds(self.indices, self.num_coordinates))

    def to_delta(self) -> Delta:
        """The integers that the merge adds up."""
        numbers = quanta(self.codes, self.scales, self.codebook.level_array, self.num_sent)
        return Delta(self.num_coordinates, self.indices, numbers)

    def values(self, grid_exponent: int) -> npt.NDArray[np.float32]:
        """The weight changes [K] at weight 1 that the delta stands for."""
        return dequantise(self.codes, self.scales, self.num_sent, self.codebook, grid_exponent)


@dataclass(frozen=True, eq=False)
class PackedDelta:
    """A delta as the merge takes it: validated, with its sections as they came and its positions in 16 bits.

    It is an `Addend`: a sum folds it, without the 12 bytes per sent value that its indices and quanta would take.
    """

    num_coordinates: int
    num_sent: Integers
    """Per chunk."""
    num_bytes: Integers
    """Of positions, per chunk."""
    positions: npt.NDArray[np.uint16]
    """Ascending in each chunk; none of a chunk that sends all it has."""
    sections: Bytes
    codebook: Codebook

    def touched(self) -> list[int]:
        return [int(number) for number in np.flatnonzero(self.num_sent)]

    def add(self, weight: int, before: Sequence[Integers], after: Sequence[Integers]) -> None:
        """after = before + weight * what `unpack().to_delta()` says, in the chunks that it touches."""
        fold(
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

    def unpack(self) -> QuantisedDelta:
        read = start = 0
        indices, codes, scales = [np.empty(0, np.int64)], [np.empty(0, np.uint8)], [np.empty(0, np.uint8)]
        groups = num_groups(self.num_sent)
        for chunk, (count, size) in enumerate(zip(self.num_sent, chunk_sizes(self.num_coordinates), strict=True)):
            if count == size:
                local = np.arange(size)
            else:
                local = self.positions[read : read + count].astype(np.int64)
                read += count
            indices.append(local + chunk * CHUNK_COORDINATES)
            codes.append(unpack_codes(self.sections[start : start + -(-count // 2)], count))
            start += -(-count // 2) + self.num_bytes[chunk]
            scales.append(self.sections[start : start + groups[chunk]])
            start += groups[chunk]
        return QuantisedDelta(
            self.num_coordinates, np.concatenate(indices), np.concatenate(codes), np.concatenate(scales), self.codebook
        )


def max_delta_bytes(num_coordinates: int) -> int:
    """No delta over so many coordinates is larger: the positions never need more than a bitmap does."""
    chunks = num_chunks(num_coordinates)
    return (
        HEADER_LENGTH.size
        + MAX_HEADER_BYTES
        + chunks * CHUNK_ENTRY.itemsize
        + -(-num_coordinates // 2)
        + -(-num_coordinates // 8)
        + -(-num_coordinates // GROUP_VALUES)
    )


def encode_delta(delta: QuantisedDelta) -> bytes:
    """The one encoding of `delta`. Its BLAKE3 is the delta hash of a contribution."""
    encoded = encode_positions(delta.indices, delta.num_coordinates)
    chunks = np.empty(len(encoded.forms), CHUNK_ENTRY)
    chunks["form_and_count"] = encoded.forms.astype(np.uint32) << 24 | encoded.num_sent.astype(np.uint32)
    chunks["num_bytes"] = encoded.num_bytes
    sections, code, position, scale = list[Bytes](), 0, 0, 0
    counts = zip(
        encoded.num_sent.tolist(), encoded.num_bytes.tolist(), num_groups(encoded.num_sent).tolist(), strict=True
    )
    for num_sent, num_bytes, groups in counts:
        sections.append(pack_codes(delta.codes[code : code + num_sent]))
        sections.append(encoded.data[position : position + num_bytes])
        sections.append(delta.scales[scale : scale + groups])
        code, position, scale = code + num_sent, position + num_bytes, scale + groups
    parts = chunks.tobytes(), np.concatenate(sections).tobytes()
    return b"".join((_header(delta.num_coordinates, delta.codebook, [len(part) for part in parts]), *parts))


def decode_delta(data: bytes, *, num_coordinates: int) -> QuantisedDelta:
    """As `read_delta`, for those who look at the values."""
    return read_delta(data, num_coordinates=num_coordinates).unpack()


def read_delta(data: bytes, *, num_coordinates: int) -> PackedDelta:
    """The delta that `data` is the encoding of, in a run of `num_coordinates`; else `InvalidData`.

    This is the validation: what it returns is in range, and `encode_delta` of it is `data` again. Every size is
    checked against `len(data)` or `num_coordinates` before anything is allocated; the memory it takes is at most a
    constant times both.
    """
    if len(data) > max_delta_bytes(num_coordinates):
        raise InvalidData(
            f"a delta over {num_coordinates} coordinates has at most {max_delta_bytes(num_coordinates)} bytes, "
            f"got {len(data)}"
        )
    body = _body_start(data)
    forms, num_sent, num_bytes = _read_chunks(data, body, num_coordinates)
    start = body + len(forms) * CHUNK_ENTRY.itemsize
    expected = int((-(-num_sent // 2) + num_bytes + num_groups(num_sent)).sum())
    if len(data) - start != expected:
        raise InvalidData(f"expected {expected} bytes for {num_sent.sum()} sent values, got {len(data) - start}")
    codebook = next((t for t in CODEBOOKS.values() if _named(t) in data[:body]), None)
    if codebook is None or data[:body] != _header(num_coordinates, codebook, [start - body, expected]):
        raise InvalidData(f"not the header of a {FORMAT} over {num_coordinates} coordinates: {data[8:body]!r:.200}")
    sections = np.frombuffer(data, np.uint8, offset=start)
    positions = decode_sections(forms, num_sent, num_bytes, sections, num_coordinates)
    return PackedDelta(num_coordinates, num_sent, num_bytes, positions, sections, codebook)


def _named(codebook: Codebook) -> bytes:
    return f'"codebook":"{codebook.name}"'.encode()


def _header(num_coordinates: int, codebook: Codebook, lengths: list[int]) -> bytes:
    metadata = {"coordinates": str(num_coordinates), "format": FORMAT, "codebook": codebook.name}
    return pack_header(
        [(name, "U8", (n,), n) for name, n in zip(("chunks", "sections"), lengths, strict=True)], metadata
    )


def _body_start(data: bytes) -> int:
    if len(data) < HEADER_LENGTH.size:
        raise InvalidData(f"a delta starts with {HEADER_LENGTH.size} bytes of header length, got {len(data)} bytes")
    (length,) = HEADER_LENGTH.unpack_from(data)
    if length > min(MAX_HEADER_BYTES, len(data) - HEADER_LENGTH.size):
        raise InvalidData(f"a header of {length} bytes; {MAX_HEADER_BYTES} are allowed and {len(data)} are here")
    return HEADER_LENGTH.size + int(length)


def _read_chunks(data: bytes, body: int, num_coordinates: int) -> tuple[Bytes, Integers, Integers]:
    """The chunk table: forms, numbers of sent values and of bytes, every entry within its chunk."""
    number = num_chunks(num_coordinates)
    if len(data) - body < number * CHUNK_ENTRY.itemsize:
        raise InvalidData(f"expected a table of {number} chunks, got {len(data) - body} bytes")
    chunks = np.frombuffer(data, CHUNK_ENTRY, number, body)
    forms, counts = chunks["form_and_count"] >> 24, chunks["form_and_count"] & 0xFFFFFF
    if (forms >= NUM_FORMS).any() or (counts > chunk_sizes(num_coordinates)).any():
        raise InvalidData("a chunk of an unknown form, or with more sent values than it has coordinates")
    return forms.astype(np.uint8), counts.astype(np.int64), chunks["num_bytes"].astype(np.int64)
