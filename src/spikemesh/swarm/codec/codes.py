"""Write a key's code for people, such as `VFSE-73AG-K6ZR-JTQG`, and find codes in what they paste.

The text is the code and a checksum of 8 bits, in Crockford's base 32. `crdt.guest_list` derives a code from a key.
"""

from __future__ import annotations

import base64
import re
import unicodedata
from typing import NamedTuple

from blake3 import blake3

from spikemesh.swarm.crdt.guest_list import CODE_BYTES

_STANDARD = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"
_CROCKFORD = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
_TO_CROCKFORD = str.maketrans(_STANDARD, _CROCKFORD)
_FROM_CROCKFORD = str.maketrans(_CROCKFORD + "OIL", _STANDARD + "ABB", "-")

# A line may be wrapped after a dash, and Markdown may escape one. The start excludes the middle of a UUID. Matches may
# overlap, because a word of four letters can look like the first group, as in "Mine - ".
_BARE_DASH = r"\\?[-\u2010-\u2015\u2212]"
_DASH = rf" ?{_BARE_DASH}\s*"
_GROUP = "([0-9A-Z]{4})"
_CODE = re.compile(rf"(?<![0-9A-Z])(?<![0-9A-F]{{8}}-)(?=({_DASH.join([_GROUP] * 4)})(?![0-9A-Z]|-[0-9A-Z]{{4}}\b))")

_DASHED_WORD = re.compile(rf"[0-9A-Z]+(?:{_BARE_DASH}[0-9A-Z]+)*")
_MISCOUNTED_GROUPS = ([3, 4, 4, 4], [4, 4, 4, 5], [4, 4, 8])
"""The sorted lengths of the groups if a code has a character too few or too many, or lacks a dash."""

MAX_GAP_CHARS = 12
"""Two codes are adjacent if at most this many characters separate them. A post's author and date take more."""


class FoundCodes(NamedTuple):
    """The codes in a text.

    Attributes:
        codes: The valid ones in their order, each once.
        mistyped: What looks like a code, but has the wrong checksum or length.
        max_adjacent: The most different codes that follow each other with hardly any text between them.
    """

    codes: tuple[bytes, ...]
    mistyped: tuple[str, ...]
    max_adjacent: int


def format_code(code: bytes) -> str:
    text = base64.b32encode(code + blake3(code).digest(1)).decode().translate(_TO_CROCKFORD)
    return "-".join(text[start : start + 4] for start in range(0, len(text), 4))


def find_codes(text: str) -> FoundCodes:
    """Find the codes in any text, such as a thread. Case, invisible characters and the kind of dash are ignored.

    Example:
        >>> [format_code(code) for code in find_codes("Count me in! **vfse-73ag-k6zr-jtqg**").codes]
        ['VFSE-73AG-K6ZR-JTQG']
    """
    visible = "".join(char for char in unicodedata.normalize("NFKC", text) if unicodedata.category(char) != "Cf")
    visible, miscounted = _hide_miscounted(visible.upper())
    codes: dict[bytes, None] = {}
    invalid: list[re.Match[str]] = []
    num_adjacent = 0
    max_adjacent = 0
    last_end = 0
    for match in _CODE.finditer(visible):
        if match.start() < last_end:
            continue
        code = _decode(_join_groups(match))
        if code is None:
            invalid.append(match)
            continue
        while invalid and invalid[-1].end(1) > match.start():
            invalid.pop()
        if match.start() - last_end > MAX_GAP_CHARS:
            num_adjacent = 0
        last_end = match.end(1)
        if code not in codes:
            codes[code] = None
            num_adjacent += 1
            max_adjacent = max(max_adjacent, num_adjacent)
    suspects = [*map(_join_groups, invalid), *miscounted]
    mistyped = dict.fromkeys(filter(_has_mixed_group, suspects))
    return FoundCodes(tuple(codes), tuple(mistyped), max_adjacent)


def _hide_miscounted(text: str) -> tuple[str, list[str]]:
    """Return the text without the codes of a wrong length, and those. A part of one must not match again."""
    miscounted = []

    def hide(word: re.Match[str]) -> str:
        groups = re.split(_BARE_DASH, word[0])
        if sorted(map(len, groups)) not in _MISCOUNTED_GROUPS:
            return word[0]
        miscounted.append("-".join(groups))
        return "?" * len(word[0])

    return _DASHED_WORD.sub(hide, text), miscounted


def _has_mixed_group(typed: str) -> bool:
    """Return whether a group has both letters and digits, as in 99.7 % of all codes, but not in words or numbers."""
    return any(not group.isalpha() and not group.isdigit() for group in typed.split("-"))


def _join_groups(match: re.Match[str]) -> str:
    return "-".join(match.groups()[1:])


def _decode(typed: str) -> bytes | None:
    if "U" in typed:  # The alphabet lacks it.
        return None
    data = base64.b32decode(typed.translate(_FROM_CROCKFORD))
    code = data[:CODE_BYTES]
    return code if data[CODE_BYTES:] == blake3(code).digest(1) else None
