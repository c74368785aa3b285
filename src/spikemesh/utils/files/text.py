"""Read text files that a user's editor or shell may have written.

Such a file may start with a *byte order mark* (BOM), which names its encoding. Notepad can add one to UTF-8, and the
`>` of Windows PowerShell writes UTF-16. Most parsers of JSON and TOML accept neither.
"""

from __future__ import annotations

import codecs

ENCODINGS_BY_BOM = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # It starts with the UTF-16 mark, so it must come first.
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def find_bom_encoding(head: bytes) -> str | None:
    """Return the encoding that the first bytes of a file name, or None if they are no byte order mark."""
    return next((encoding for bom, encoding in ENCODINGS_BY_BOM.items() if head.startswith(bom)), None)


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or what a byte order mark names. Raise `ValueError` with the line of an invalid byte."""
    try:
        return data.decode(find_bom_encoding(data) or "utf-8")
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        raise ValueError(f"line {line} is not {error.encoding.upper()}; save the file as UTF-8 in an editor") from None
