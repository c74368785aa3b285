"""Show a dataset to the user who is about to commit a run to it, and refuse what is almost surely a mistake.

Only `init`, `plan` and `admin steer` do this. A node must neither stop over a guess, nor log anybody's private text.
"""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Iterator

from spikemesh.errors import DataError
from spikemesh.lm.data import Corpus, layout, take_spaced_pieces
from spikemesh.lm.data.estimate import DatasetEstimate, estimate_dataset
from spikemesh.lm.data.listing import Folder, Listing
from spikemesh.lm.dataset_setup import describe_corpus
from spikemesh.lm.tokenizer.chat import PROMPT_MARK, remove_marks
from spikemesh.lm.tokenizer.foreign import ModelTokenizer
from spikemesh.lm.tokenizer.protocol import TextTokenizer
from spikemesh.notices import Code, Notice
from spikemesh.utils.units import format_bytes, format_tokens

NUM_EXCERPTS = 3
EXCERPT_CHARS = 100

USEFUL_EPOCHS = 4
"""Text that is repeated this often is almost as good as new text (Muennighoff et al. 2023)."""
MANY_EPOCHS = 10
MAX_EPOCHS = 1000

MANY_DOWNLOADS = 1.2
MAX_DOWNLOADS = 10
"""How often a worker downloads each byte of the files in one epoch."""

NUM_JUDGED_PASSAGES = 64
JUDGED_PASSAGE_BYTES = 64 << 10
MAX_JUDGED_TOKENS = 1000
URL = re.compile(rb"\s*\w+://[!-~]+(/\S{1,60})?\s*")
"""Only a short end of the path may be other than ASCII, because Japanese prose after a URL has no spaces either."""
JSON_KEY = re.compile(rb'(^|\{)\s*"\w+"\s*:')
CHAT_AS_STRING = re.compile(rb"""\s*(\{\s*["']\w+["']:\s*)?\[\s*\{\s*["'](role|content|from)["']:""")
ARCHIVE = re.compile(r"\.(xz|lzma|bz2|lz4|7z|zip|rar|tgz|tar(\.\w+)?)$", re.IGNORECASE)
MASK = re.compile(r"(?!attention_)(\w+_)?masks?", re.IGNORECASE)
CHAT_MASK = re.compile(r"((loss|sample)_)?weights?|train_(on_\w+|detail)|kto_tag|label", re.IGNORECASE)
"""Beside a conversation, these too may say that an answer is bad."""

UNUSED_COLUMN = "a column (--column) has no effect, because the run would read no table, such as JSON Lines or Parquet"


def review_dataset(corpus: Corpus, *, num_tokens: int, bytes_per_token: float, accept: bool) -> list[Notice]:
    """Return what the user should see of a dataset on which the workers would train for `num_tokens`.

    Args:
        accept: Whether the user insists on the dataset, which turns each refusal into a warning.

    Raises:
        DataError: If the dataset is almost surely not what the user wants.
    """
    estimate = estimate_dataset(corpus.listing, corpus.num_dataset_bytes)
    epoch_tokens = estimate.train_bytes / bytes_per_token
    excerpts = _take_excerpts(corpus)
    findings = [
        *_judge_files(corpus.listing),
        *_judge_rows(corpus),
        *_judge_text(corpus),
        *_judge_epochs(corpus, num_tokens, epoch_tokens),
        *_judge_traffic(estimate),
    ]
    mistakes = [str(finding) for finding in findings if finding.level == "error"]
    if mistakes and not accept:
        lines = [*mistakes, *(f"a document starts with {excerpt}" for excerpt in excerpts[:1])]
        raise DataError("\n".join(lines), hint="If you are sure, insist on this dataset (--accept-data).")

    num_epochs = num_tokens / epoch_tokens
    median_bytes = statistics.median_low([len(document) for document in corpus.train_text.documents] or [0])
    lines = [
        f"The median document has {format_bytes(median_bytes)}. Some start like this:",
        *(f"  {excerpt}" for excerpt in excerpts),
        f"{format_tokens(num_tokens)} tokens are {_format_epochs(num_epochs)}, at {bytes_per_token:.1f} bytes each.",
    ]
    if estimate.epoch_download_bytes:
        start = format_bytes(estimate.start_bytes)
        rate = format_bytes(round(1e6 * estimate.download_per_text_byte))
        lines.append(f"A worker downloads about {start} to start, and {rate} for each MB of text.")
    indented = [f"       {line}" for line in lines]
    preview = Notice.info(Code.DATASET_PREVIEW, indented, median_bytes=median_bytes, num_epochs=num_epochs)
    warnings = [Notice.warning(finding.code, finding.text, hint=finding.hint) for finding in findings]
    return [describe_corpus(corpus), preview, *warnings]


def check_chat_tokens(corpus: Corpus, tokenizer: TextTokenizer) -> None:
    """Raise `DataError` if the chat template writes a token that the model cannot read. Its export would crash."""
    if not corpus.has_conversations or not isinstance(tokenizer, ModelTokenizer) or not tokenizer.missing_tokens:
        return
    text = remove_marks(bytes(corpus.train_text[: NUM_JUDGED_PASSAGES * JUDGED_PASSAGE_BYTES]))
    for name in tokenizer.missing_tokens[:MAX_JUDGED_TOKENS]:
        if name.encode() in text:
            raise DataError(
                f"the conversations have the token {name!r:.60}, which lies beyond the model's embedding.",
                hint="Call `model.resize_token_embeddings(len(tokenizer))` in transformers, and save the model again.",
            )


def _take_excerpts(corpus: Corpus) -> list[str]:
    """Quote the starts of some documents. `repr` shows line breaks, and escapes whatever could control a terminal."""
    documents = corpus.train_text.documents
    stride = max(1, len(documents) // NUM_EXCERPTS)
    excerpts = []
    for index in range(stride // 2, len(documents), stride)[:NUM_EXCERPTS]:
        text = PROMPT_MARK.sub("", bytes(documents[index]).decode(errors="replace"))
        excerpts.append(repr(text[:EXCERPT_CHARS]))
    return excerpts


def _format_epochs(num_epochs: float) -> str:
    if num_epochs < 0.01:
        return "less than 0.01 epochs"
    return f"about {num_epochs:.2g} epochs" if num_epochs < 10 else f"about {num_epochs:,.0f} epochs"


def _judge_files(listing: Listing) -> Iterator[Notice]:
    archives = [file for file in listing.train if ARCHIVE.search(file.path)]
    if sum(file.num_bytes for file in archives) > listing.num_bytes / 2:
        path = max(archives, key=lambda file: file.num_bytes).path
        # Unlike `a.jsonl.xz`, an archive such as `photos.zip` may never have been meant as text.
        holds_text = layout.get_suffix(ARCHIVE.sub("", path)) in layout.DATA_SUFFIXES - {""}
        make_notice = Notice.error if holds_text else Notice.warning
        text = f"most of the dataset is in archives that cannot be read, such as {path!r}"
        yield make_notice(Code.DATASET_SUSPICIOUS, text, hint="Extract them. Only gzip and zstd are read directly.")


def _judge_rows(corpus: Corpus) -> Iterator[Notice]:
    if corpus.misencoded:
        yield Notice.error(Code.DATASET_SUSPICIOUS, f"some text would be skipped, such as in {corpus.misencoded}")
    for name in corpus.unused:
        if MASK.fullmatch(name) or (corpus.has_conversations and CHAT_MASK.fullmatch(name)):
            text = f"{name!r} looks like a mask, but the run would ignore it and learn all of the text"
            hint = 'Remove the rows that must not be learned, or give their answers `"weight": 0`.'
            yield Notice.error(Code.DATASET_SUSPICIOUS, text, hint=hint)

    if corpus.empty_fraction > 0.5:
        text = f"the column {corpus.listing.column!r} is null or empty in {corpus.empty_fraction:.1%} of the rows"
        yield Notice.warning(Code.DATASET_SUSPICIOUS, text, hint="Check that it is the right one (--column).")

    half_bytes = len(corpus.train_text) / 2
    if sum(corpus.joined_sizes) > half_bytes:
        # Several long lists may well be books, each with its paragraphs.
        make_notice = Notice.error if len(corpus.joined_sizes) == 1 else Notice.warning
        text = "most of the text is in long lists, and the items of a list would be joined into one document"
        hint = "If each item is a document, give it a line of its own, as with `jq -c '.COLUMN[]' OLD > NEW.jsonl`."
        yield make_notice(Code.DATASET_SUSPICIOUS, text, hint=hint)


def _judge_text(corpus: Corpus) -> Iterator[Notice]:
    """Good datasets also have some links and some JSON, so only a majority of the bytes counts."""
    passages = take_spaced_pieces(corpus.train_text, num_pieces=NUM_JUDGED_PASSAGES, piece_bytes=JUDGED_PASSAGE_BYTES)
    lines = [line for passage in passages for line in passage.splitlines()]
    half_bytes = sum(map(len, lines)) / 2
    if sum(len(line) for line in lines if URL.fullmatch(line)) > half_bytes:
        hint = "Select another column (--column)." if corpus.has_tables else "Pass the files that it lists (--data)."
        yield Notice.error(Code.DATASET_SUSPICIOUS, "most of the dataset is a list of URLs", hint=hint)
    if not corpus.has_tables and sum(len(line) for line in lines if _is_json_object(line)) > half_bytes:
        text = "most of the dataset is JSON, which would be read as plain text"
        yield Notice.error(Code.DATASET_SUSPICIOUS, text, hint="Give its files the extension .jsonl.")
    elif not corpus.has_tables and sum(len(line) for line in lines if JSON_KEY.search(line)) > half_bytes:
        text = "most of the dataset looks like JSON, which would be read as plain text"
        yield Notice.warning(Code.DATASET_SUSPICIOUS, text, hint="If it is, give its files the extension .json.")
    elif sum(len(passage) for passage in passages if CHAT_AS_STRING.match(passage)) > half_bytes:
        text = "most of the dataset is conversations stored as strings of JSON, which would be read as plain text"
        yield Notice.warning(Code.DATASET_SUSPICIOUS, text, hint="Store each as a list of turns instead.")


def _is_json_object(line: bytes) -> bool:
    try:
        return line.lstrip().startswith(b"{") and bool(json.loads(line))
    except (ValueError, RecursionError):
        return False


def _judge_epochs(corpus: Corpus, num_tokens: int, epoch_tokens: float) -> Iterator[Notice]:
    num_epochs = num_tokens / epoch_tokens
    if num_epochs <= MANY_EPOCHS:
        return
    text = f"the budget is {_format_epochs(num_epochs)} of this dataset, so the model will memorize it"
    useful_tokens = format_tokens(round(USEFUL_EPOCHS * epoch_tokens))
    hint = f"Pass more text (--data), or train on about {useful_tokens} tokens of it (--tokens)."
    if isinstance(corpus.listing.origin, Folder):
        yield Notice.warning(Code.DATASET_REPEATED, f"{text}, unless other workers bring more", hint=hint)
    elif num_epochs <= MAX_EPOCHS:
        yield Notice.warning(Code.DATASET_REPEATED, text, hint=hint)
    else:
        yield Notice.error(Code.DATASET_REPEATED, text, hint=hint)


def _judge_traffic(estimate: DatasetEstimate) -> Iterator[Notice]:
    num_downloads = estimate.epoch_download_bytes / estimate.file_bytes
    if num_downloads <= MANY_DOWNLOADS:
        return
    make_notice = Notice.error if num_downloads > MAX_DOWNLOADS else Notice.warning
    yield make_notice(
        Code.DATASET_HARD_TO_STREAM,
        "the dataset has large files that can be read only from their start, so each worker downloads "
        f"{num_downloads:,.1f} times what it uses, and about {format_bytes(estimate.start_bytes)} to start",
        hint="If the dataset also exists as Parquet, use that instead.",
    )
