"""Encode the rounding error of a merge compactly, so that the base can be restored exactly.

Subtracting the adapters from a merged tile gives a prediction of the base tile. A correction is the distance from the
predicted value to the true one in units in the last place (ULPs). ULPs are counted over all bit patterns in numeric
order, so any value can be restored, including -0.0 and NaN. A prediction is wrong where the sum has a larger exponent
than the base value, which is rare and gives small corrections.

The corrections for one tile form a chunk:

    chunk = part lengths (u32 each) | bitmap of the wrong predictions | one part per byte plane of the corrections

Corrections are zigzag-encoded. Each part is Huffman-coded with zlib, and a part of length 0 is all zeros.
"""

from __future__ import annotations

import struct
import zlib
from itertools import pairwise

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.errors import InvalidData
from spikemesh.kernels import DType

Bits = npt.NDArray[np.unsignedinteger]


def encode_corrections(values: Bytes, predicted: Bytes, element: DType) -> bytes:
    """Return the chunk that turns `predicted` into `values`. It is empty if they are equal."""
    steps = _to_ordinals(values, element) - _to_ordinals(predicted, element)
    codes = (steps << 1) ^ (np.zeros_like(steps) - (steps >> _get_sign_bit(element)))
    differs = codes != 0
    if not differs.any():
        return b""
    planes = np.ascontiguousarray(codes[differs].view(np.uint8).reshape(-1, element.size_bytes).T)
    parts = [_compress(np.packbits(differs)), *map(_compress, planes)]
    return struct.pack(f"<{len(parts)}I", *map(len, parts)) + b"".join(parts)


def apply_corrections(predicted: Bytes, chunk: bytes, element: DType) -> Bytes:
    """Restore the values from their prediction. Raise `InvalidData` if the chunk is corrupt or of another size."""
    if not chunk:
        return predicted
    count = len(predicted) // element.size_bytes
    lengths = struct.Struct(f"<{1 + element.size_bytes}I")
    if len(chunk) < lengths.size or lengths.size + sum(sizes := lengths.unpack_from(chunk)) != len(chunk):
        raise InvalidData("the residual file is corrupt: a chunk does not have its declared length.")
    ends = np.cumsum((lengths.size, *sizes)).tolist()
    parts = [chunk[start:end] for start, end in pairwise(ends)]
    differs = np.unpackbits(_decompress(parts[0], -(-count // 8)), count=count).view(np.bool_)
    num_differing = int(np.count_nonzero(differs))
    planes = np.stack([_decompress(part, num_differing) for part in parts[1:]], axis=1)
    codes = planes.reshape(-1).view(f"<u{element.size_bytes}")
    ordinals = _to_ordinals(predicted, element)
    ordinals[differs] += (codes >> 1) ^ (np.zeros_like(codes) - (codes & 1))
    return _from_ordinals(ordinals, element)


def _compress(data: Bytes) -> bytes:
    if not data.any():
        return b""
    compressor = zlib.compressobj(level=1, wbits=-15, strategy=zlib.Z_HUFFMAN_ONLY)
    return compressor.compress(data.data) + compressor.flush()


def _decompress(data: bytes, size: int) -> Bytes:
    if not data:
        return np.zeros(size, np.uint8)
    decompressor = zlib.decompressobj(wbits=-15)
    try:
        result = decompressor.decompress(data, size + 1)
    except zlib.error as error:
        raise InvalidData(f"the residual file is corrupt: a chunk cannot be decompressed ({error}).") from error
    if len(result) != size or not decompressor.eof or decompressor.unused_data:
        raise InvalidData(f"the residual file is corrupt: expected {size} bytes in a part of a chunk.")
    return np.frombuffer(result, np.uint8)


def _get_sign_bit(element: DType) -> int:
    return 8 * element.size_bytes - 1


def _to_ordinals(data: Bytes, element: DType) -> Bits:
    """Map float bit patterns to unsigned integers that increase with the float's value."""
    bits: Bits = data.view(f"<u{element.size_bytes}")
    sign = bits.dtype.type(1 << _get_sign_bit(element))
    return np.where(bits & sign, ~bits, bits | sign)


def _from_ordinals(ordinals: Bits, element: DType) -> Bytes:
    sign = ordinals.dtype.type(1 << _get_sign_bit(element))
    return np.where(ordinals & sign, ordinals ^ sign, ~ordinals).view(np.uint8)
