"""A read-only web page about one node: live with `serve_dashboard`, or frozen into a file with `write_report`.

The page shows files that the node saves in its folder (see `spikemesh.run.monitor`). It never opens the node's store,
so its cost does not grow with the run, and it also works while the node is stopped.

    state: Reads those files, and turns them into the JSON that the page displays.
    page: Assembles one HTML document from `static/`.
    report: Embeds the state in that document.
    public: Renders another static page, with which a public run recruits volunteers.
    server: Streams changes of the state as server-sent events, and serves Prometheus metrics.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
