"""Expand patterns of URLs, and pin each file by its size and its ETag or hash."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus
from itertools import islice
from urllib.parse import quote

from spikemesh.errors import DataError, MissingPackage
from spikemesh.lm.data.files import iter_blocks, read_file_size
from spikemesh.lm.data.listing import ETAG_PIN, HASH_PIN, MAX_FILES, MAX_HASHED_BYTES, DataFile
from spikemesh.utils.addresses import is_plain_url
from spikemesh.utils.http import Client, FileTooShort
from spikemesh.utils.retry import Retrier

NUMBER_RANGE = re.compile(r"\{(\d+)\.\.(\d+)\}")
NUM_THREADS = 8
MAX_DOWNLOAD_BYTES = 1 << 30
"""The most that is downloaded to compute hashes, which takes 90 seconds at 100 Mbit/s."""


def pin_urls(patterns: Sequence[str], retrier: Retrier) -> list[DataFile]:
    """Ask the servers for the size and the ETag of each file. Empty files are left out.

    If a server cannot send parts of a file with a strong ETag, the file is downloaded to compute its hash.

    Args:
        patterns: Each is a URL that may end in `#sha256=HEX`, or a pattern. Any URL may have ranges of numbers, as in
            `part-{000..031}.parquet`. An `s3://` URL of a public bucket may also have wildcards.

    Raises:
        DataError: If a file is missing, or cannot be pinned.
    """
    for pattern in patterns:
        if "#" in pattern and NUMBER_RANGE.search(pattern):
            raise DataError("a hash belongs to one file, and not to a range.", hint="Name each URL by itself (--data).")
    expanded = (url for pattern in patterns for numbered in _expand_ranges(pattern) for url in _expand_s3(numbered))
    urls = list(islice(expanded, MAX_FILES + 1))
    if len(urls) > MAX_FILES:
        raise DataError(f"a dataset may have at most {MAX_FILES:,} files.", hint="Name fewer of them.")
    client = Client(allows_private=True)  # The user has chosen these URLs.
    with ThreadPoolExecutor(NUM_THREADS) as threads:
        answers = threads.map(partial(_pin_url, client, retrier), dict.fromkeys(urls))
        files = [file for file in answers if file.num_bytes]
    if sum(file.num_bytes for file in files if not file.pin) > MAX_DOWNLOAD_BYTES:
        raise DataError(
            "the dataset's server does not send parts of files with a strong ETag, and computing their hashes would "
            f"download more than {MAX_DOWNLOAD_BYTES >> 20:,} MiB.",
            hint="Append #sha256=HASH to each URL, with the hash from sha256sum, or put the files on another server.",
        )
    return [file if file.pin else _pin_by_hash(client, retrier, file) for file in files]


def _expand_ranges(pattern: str) -> Iterator[str]:
    """Expand ranges of numbers as a shell does. They keep the width of their first number."""
    match = NUMBER_RANGE.search(pattern)
    if match is None:
        yield pattern
        return
    first, last = match.groups()
    for number in range(int(first), int(last) + 1):
        yield from _expand_ranges(f"{pattern[: match.start()]}{number:0{len(first)}}{pattern[match.end() :]}")


def _expand_s3(pattern: str) -> Iterator[str]:
    """Replace an `s3://` pattern by HTTPS URLs, so that the workers need neither a library nor credentials for S3."""
    if not pattern.startswith("s3://"):
        yield pattern
        return
    try:
        import s3fs
    except ModuleNotFoundError as error:
        raise MissingPackage({"s3fs": "s3"}, f"listing {pattern}") from error
    path, mark, pin = pattern.removeprefix("s3://").partition("#")
    bucket_name = path.partition("/")[0]
    filesystem = s3fs.S3FileSystem(anon=True, skip_instance_cache=True)
    try:
        keys = [key for match in filesystem.glob(path) for key in filesystem.find(match)]
    except Exception as error:  # botocore's errors have no common base with those of s3fs.
        raise DataError(
            f"cannot list {pattern}: {error}", hint="Use a bucket that anybody may list and read."
        ) from error
    if not keys:
        raise DataError(f"no file matches {pattern}")
    endpoint = filesystem.s3.meta.endpoint_url
    for key in keys:
        # Amazon finds a bucket's region by its host name. Other services, and names with dots, need it in the path.
        if endpoint.endswith(".amazonaws.com") and "." not in bucket_name:
            yield f"https://{bucket_name}.s3.amazonaws.com/{quote(key.partition('/')[2])}{mark}{pin}"
        else:
            yield f"{endpoint}/{quote(key)}{mark}{pin}"


def _pin_url(client: Client, retrier: Retrier, location: str) -> DataFile:
    """Describe a file without downloading it. Its pin is empty if that needs a download."""
    url, _, given_hash = location.partition("#")
    if not is_plain_url(url):
        # The message leaves the URL out, because it may hold a password.
        raise DataError(
            "a dataset's URL is shown to all workers, so it may not have a user or a password. Its spaces and other "
            "special characters must be percent-encoded."
        )
    if given_hash and not HASH_PIN.fullmatch(given_hash):
        raise DataError(f"expected #sha256= and 64 lowercase hexadecimal digits after {url}, got #{given_hash}")

    def ask() -> tuple[int | None, str, bool]:
        # A request for one byte also shows whether the server can send parts of files, which a HEAD request does not.
        with client.get(url, {"Range": "bytes=0-0"}) as response:
            if response.is_web_page and not url.lower().endswith((".html", ".htm")):
                hint = "Name the files themselves, with a range such as part-{000..031}.parquet if there are many."
                raise DataError("it is a web page or a folder", hint=hint)
            has_ranges = response.status == HTTPStatus.PARTIAL_CONTENT
            return read_file_size(response), response.headers.get("ETag", ""), has_ranges

    try:
        num_bytes, etag, has_ranges = retrier.call(ask)
    except FileTooShort:
        return DataFile(url, 0)
    except DataError as error:
        hint = "Check the URL."
        if "*" in url or "{" in url:
            hint = "For numbered files, write a range such as {000..031}. For others, name each URL (--data)."
        raise DataError(f"cannot use {url}: {error.problem}.", hint=error.hint or hint) from error
    if num_bytes is None:
        raise DataError(f"cannot use {url}: its server does not state its size.", hint="Put it on another server.")
    can_stream = has_ranges and ETAG_PIN.fullmatch(etag)
    if can_stream and not given_hash:
        return DataFile(url, num_bytes, etag)
    if num_bytes > MAX_HASHED_BYTES:
        remedy = "Leave the hash out" if can_stream else "Use a server that sends parts of files with a strong ETag"
        raise DataError(
            f"{url} has more than {MAX_HASHED_BYTES >> 20} MiB, and workers would have to download all of it to check "
            "its hash.",
            hint=f"{remedy}, or split the file.",
        )
    return DataFile(url, num_bytes, given_hash)


def _pin_by_hash(client: Client, retrier: Retrier, file: DataFile) -> DataFile:
    def download() -> DataFile:
        digest = hashlib.sha256()
        for block in iter_blocks(client, file):
            digest.update(block)
        return DataFile(file.name, file.num_bytes, f"sha256={digest.hexdigest()}")

    try:
        return retrier.call(download)
    except DataError as error:
        raise DataError(f"cannot download {file.name}: {error.problem}.", hint="Check its server.") from error
