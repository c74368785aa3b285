"""Stream text from the Hugging Face Hub, from URLs or from a local folder, and turn it into batches of tokens.

    sources    lists a dataset's files, with `hub`, `urls` or `local`, and `layout` finds their splits
    listing    holds that list, and cuts it into pieces of equal size
    files      reads a byte range of a listed file, with `utils.http` if it is remote, and waits out outages
    formats    decodes the documents that start in a byte range, with the package `decoding`
    reader     reads the documents of a piece, skips bad ones, and holds some text out
    pieces     caches decoded pieces on disk
    corpus     reads a sample of a dataset into memory, or streams all of it for scoring
    stream     shuffles and mixes the pieces for one worker, and prefetches the next one
    random_text  draws sequences from secret places, on which an aggregator screens updates
    estimate   predicts a worker's traffic and cache from a listing, for the planner
    batches    encodes text, which `documents` reads on demand

docs/design/datasets.md explains the design.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
