"""Check that a file holds text in UTF-8. `formats` converts it first if a byte order mark names its encoding.

Other encodings are refused, because a wrong guess would silently train the model on garbled text.
"""

from __future__ import annotations

import re

from spikemesh.errors import DataError

HEAD_BYTES = 16 << 10
"""This much of a file's start decides its format."""

UTF16_STARTS = {"UTF-16LE": re.compile(rb"([^\0]\0){4}"), "UTF-16BE": re.compile(rb"(\0[^\0]){4}")}
PRIVATE_KEY = re.compile(rb" PRIVATE KEY-----[\r\n]")
LFS_POINTER = b"version https://git-lfs.github.com/spec/"

REASON_BINARY = "binary data, not text; convert or extract it first"
REASON_NOT_UTF8 = (
    "not UTF-8; convert it with `iconv -f ENCODING -t UTF-8 OLD > NEW`, where ENCODING is the file's, such as "
    "CP1252 (Western European), CP1251 (Cyrillic), GB18030 (Chinese) or SHIFT_JIS, or save it as UTF-8 in an editor"
)


class NotText(DataError):
    """A file is not meant as training text, unlike one that has the wrong encoding or column."""


class WrongEncoding(DataError):
    """A file or a row is text, but not in UTF-8."""


def check_head(head: bytes) -> None:
    """Raise `DataError` if the first bytes of a file show that none of it can be used."""
    for encoding, start in UTF16_STARTS.items():
        if start.match(head):
            raise WrongEncoding(
                f"UTF-16 without a byte order mark; convert it with `iconv -f {encoding} -t UTF-8 OLD > NEW`, or save "
                "it as UTF-8 in an editor"
            )
    if head.startswith(LFS_POINTER):
        raise DataError("a Git LFS pointer instead of the data; download the data with `git lfs pull`")
    if head.startswith(b"%PDF"):
        raise NotText(REASON_BINARY)
    if isinstance(problem := find_problem(head), NotText):  # Its last character may be cut.
        raise problem


def find_problem(text: bytes) -> DataError | None:
    """Return the reason why a model must not train on these bytes, if there is one."""
    if b"\0" in text:
        return NotText(REASON_BINARY)
    if b"PRIVATE KEY-----" in text and PRIVATE_KEY.search(text):  # The first search is the faster one.
        return NotText("contains a private key, which could leak through the shared model")
    try:
        text.decode()
    except UnicodeDecodeError as error:
        if error.end == len(text) and error.reason == "unexpected end of data":
            return WrongEncoding(f"cut short within its last character, or {REASON_NOT_UTF8}")
        return WrongEncoding(REASON_NOT_UTF8)
    return None
