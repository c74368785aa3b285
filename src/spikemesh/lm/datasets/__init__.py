"""Stream a dataset from the Hugging Face Hub, from URLs or from a local folder, without reading all of it.

    sources   lists a dataset's files, with `hub`, `urls` or `local`
    listing   holds that list, and cuts it into pieces of equal size
    files     reads a byte range of a listed file, with `http` if it is remote, and waits out outages
    formats   decodes the documents that start in a byte range
    pieces    decodes a piece into the cache, and holds out some of its text
    stream    shuffles and mixes the pieces for one worker, and prefetches the next one

docs/design/datasets.md explains the design.
"""
