"""Check that a file holds text in UTF-8. `formats` converts it first if a byte order mark names its encoding.

Other encodings are refused, because a wrong guess would silently train the model on garbled text.
"""

from __future__ import annotations

import codecs

from spikemesh.errors import DataError

SAMPLE_BYTES = 16 << 10
MAX_CONTROL_FRACTION = 0.02
"""The largest fraction of control characters allowed in text. Random or compressed data has about 0.1."""
MAX_INVALID_FRACTION = 0.002
"""The largest fraction of bytes that may be invalid UTF-8. German text in Latin-1 has about 0.015."""

CONTROL_BYTES = bytes({*range(32), 127} - set(b"\t\n\v\f\r\x1b"))
CONTINUATION_BYTES = bytes(range(0x80, 0xC0))

PRIVATE_KEY_MARKERS = (b" PRIVATE KEY-----\n", b" PRIVATE KEY-----\r\n")
LFS_POINTER = b"version https://git-lfs.github.com/spec/"
REASON_BINARY = "binary data, not text; convert or extract it first"


class NotText(DataError):
    """A file is not meant as training text, unlike one that has the wrong encoding or column."""


def check_text(sample: bytes) -> None:
    """Raise `DataError` unless `sample`, which may be cut from anywhere in a file, looks like UTF-8 text."""
    # In UTF-16 text, zero bytes are frequent (here: over 1/8 of all bytes), and either nearly all are at even offsets
    # or nearly all at odd offsets (here: under 1/128 of all bytes are zeros at the other offsets).
    even_nulls = sample[::2].count(0)
    odd_nulls = sample[1::2].count(0)
    if max(even_nulls, odd_nulls) > len(sample) / 8 > 16 * min(even_nulls, odd_nulls):
        encoding = "UTF-16LE" if odd_nulls > even_nulls else "UTF-16BE"
        raise DataError(
            f"UTF-16 without a byte order mark; convert it with `iconv -f {encoding} -t UTF-8 OLD > NEW`, or save it "
            "as UTF-8 in an editor"
        )
    if any(marker in sample for marker in PRIVATE_KEY_MARKERS):
        raise NotText("contains a private key, which could leak through the shared model")
    if sample.startswith(LFS_POINTER):
        raise DataError("a Git LFS pointer instead of the data; download the data with `git lfs pull`")
    num_controls = len(sample) - len(sample.translate(None, CONTROL_BYTES))
    if sample.startswith(b"%PDF") or even_nulls + odd_nulls or num_controls > MAX_CONTROL_FRACTION * len(sample):
        raise NotText(REASON_BINARY)
    if _count_invalid(sample) > MAX_INVALID_FRACTION * len(sample):
        raise DataError(
            "not UTF-8; convert it with `iconv -f ENCODING -t UTF-8 OLD > NEW`, where ENCODING is the file's, such as "
            "CP1252 (Western European), CP1251 (Cyrillic), GB18030 (Chinese) or SHIFT_JIS, or save it as UTF-8 in an "
            "editor"
        )


def _count_invalid(sample: bytes) -> int:
    """Count the bytes that are not valid UTF-8, apart from a cut character at either end."""
    sample = sample[:3].lstrip(CONTINUATION_BYTES) + sample[3:]  # A character has up to 3 continuation bytes.
    text, num_consumed = codecs.utf_8_decode(sample, "ignore", False)
    return num_consumed - len(text.encode())
