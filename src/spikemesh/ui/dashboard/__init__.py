"""A web page about one node: live with `serve_dashboard`, or frozen into a file with `write_report`.

The page shows files that the node saves in its folder (see `spikemesh.run.monitor`). It never opens the node's store,
so its cost does not grow with the run, and it also works while the node is stopped.

    state: Reads those files, and turns them into the JSON that the page displays.
    volunteer: Says in plain words what the node is doing, for the page's first view.
    page: Assembles one HTML document from `static/`.
    comparison: Reads the state of another page, which compares several runs.
    report: Embeds the state in that document.
    public: Renders another static page, with which a public run recruits volunteers.
    server: Streams changes of the state as server-sent events, and serves Prometheus metrics.
    controls: Pauses the node, changes its limits, and streams text from its model.
    access: Decides who may read the page, and who may use those controls.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
