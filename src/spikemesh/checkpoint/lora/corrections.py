"""Encode the rounding error of a LoRA merge compactly, so that the base model can be restored exactly.

Subtracting the adapters from the merged values gives a *prediction* of the base values. A prediction can be wrong,
because the merge rounded its result. For example, if a merged value has a larger exponent than the base value, the
lowest bits of the base value are lost. Most predictions are right, and most errors are small.

Think of all bit patterns of the dtype as a list in numeric order. A *correction* is the number of steps in that list
from the predicted value to the true value. The list includes -0.0 and NaN, so those can be restored too. Corrections
are zigzag-encoded (0, -1, 1, -2 become 0, 1, 2, 3), so that the high bytes of a small correction are zero whatever its
sign.

The corrections for one range of a tensor are stored as a *chunk*, which consists of several *parts*:

    chunk = length of each part (u32) | bitmap part | one part for each byte of an element (two for bf16)

The bitmap has one bit per element, which is set if the prediction is wrong. The next part holds the lowest byte of each
nonzero correction, the part after that the second byte, and so on. Each part is Huffman-coded with zlib. A part that is
all zeros is stored with length 0. Chunks are kept in the *residual file* next to the merged model.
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


def encode_corrections(values: Bytes, predicted: Bytes, dtype: DType) -> bytes:
    """Return the chunk that turns `predicted` into `values`. It is empty if they are equal."""
    corrections = _to_ordinals(values, dtype) - _to_ordinals(predicted, dtype)
    codes = (corrections << 1) ^ (np.zeros_like(corrections) - (corrections >> _get_sign_bit(dtype)))
    differs = codes != 0
    if not differs.any():
        return b""
    planes = np.ascontiguousarray(codes[differs].view(np.uint8).reshape(-1, dtype.size_bytes).T)
    parts = [_compress(np.packbits(differs)), *map(_compress, planes)]
    return struct.pack(f"<{len(parts)}I", *map(len, parts)) + b"".join(parts)


def apply_corrections(predicted: Bytes, chunk: bytes, dtype: DType) -> Bytes:
    """Restore the true values. Raise `InvalidData` if the chunk is corrupt or does not fit `predicted`."""
    if not chunk:
        return predicted
    count = len(predicted) // dtype.size_bytes
    lengths = struct.Struct(f"<{1 + dtype.size_bytes}I")
    if len(chunk) < lengths.size or lengths.size + sum(sizes := lengths.unpack_from(chunk)) != len(chunk):
        raise InvalidData("the residual file is corrupt: a chunk does not have its declared length.")
    ends = np.cumsum((lengths.size, *sizes)).tolist()
    parts = [chunk[start:end] for start, end in pairwise(ends)]
    differs = np.unpackbits(_decompress(parts[0], -(-count // 8)), count=count).view(np.bool_)
    num_differing = int(np.count_nonzero(differs))
    planes = np.stack([_decompress(part, num_differing) for part in parts[1:]], axis=1)
    codes = planes.reshape(-1).view(f"<u{dtype.size_bytes}")
    ordinals = _to_ordinals(predicted, dtype)
    ordinals[differs] += (codes >> 1) ^ (np.zeros_like(codes) - (codes & 1))
    return _from_ordinals(ordinals, dtype)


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


def _get_sign_bit(dtype: DType) -> int:
    return 8 * dtype.size_bytes - 1


def _to_ordinals(data: Bytes, dtype: DType) -> Bits:
    """Map float bit patterns to unsigned integers that increase with the float's value."""
    bits: Bits = data.view(f"<u{dtype.size_bytes}")
    sign = bits.dtype.type(1 << _get_sign_bit(dtype))
    return np.where(bits & sign, ~bits, bits | sign)


def _from_ordinals(ordinals: Bits, dtype: DType) -> Bytes:
    sign = ordinals.dtype.type(1 << _get_sign_bit(dtype))
    return np.where(ordinals & sign, ordinals ^ sign, ~ordinals).view(np.uint8)
