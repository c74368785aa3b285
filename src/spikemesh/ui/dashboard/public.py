"""Keep a public run's page up to date: one static HTML file that recruits volunteers. This is `spikemesh join --page`.

Anyone can read the page, so its state is built field by field, and never from a whole section of the dashboard:

    public: The run's goal, progress and workers, and the volunteer's commands.
    validation_curve: The pairs of tokens and validation loss that sealers have signed.
    sample: Text that the merged model has generated, or "".
    frozen_s: When the page was written, as Unix time.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from spikemesh.errors import SpikemeshError
from spikemesh.lm.dataset import list_guest_options, read_run_dataset
from spikemesh.lm.plan.usage import estimate_typical_costs
from spikemesh.lm.registry import has_family, read_family
from spikemesh.notices import Code, Notice
from spikemesh.run.admin.credits import list_credited
from spikemesh.run.config.node_config import NodeConfig, decode_path
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_public_ticket
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor import model_sample
from spikemesh.run.monitor.event_log import log_event
from spikemesh.run.monitor.members import read_json
from spikemesh.swarm.events import Listener
from spikemesh.ui.dashboard.page import render_page
from spikemesh.ui.dashboard.state import State
from spikemesh.ui.display.formatting import sanitize_line, sanitize_text
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import check_can_make_folder
from spikemesh.utils.system.install import format_install_commands
from spikemesh.utils.units import quote_path

MIN_PERIOD_S = 2.0
MAX_PERIOD_S = 60.0
PERIOD_PER_UPTIME = 0.1
"""The page is written often at first, while the organizer looks at it and the node is still learning its address."""


class PublicPage:
    """The page of the node in `folder`, whose options are `config`.

    Raises:
        SpikemeshError: If this run cannot have a page, or if the options for it are unusable.
    """

    def __init__(self, folder: RunFolder, config: NodeConfig) -> None:
        self._folder = folder
        self._path = decode_path(config.page)
        self._has_sample = config.page_sample
        self._ticket = ""
        self._check(config)
        genesis = folder.read_genesis()
        dataset = read_run_dataset(genesis)
        self._join_options = list_guest_options(dataset, config)
        extras = "hf" if genesis.architecture == "transformers" else ""
        self._description = {
            "run_name": sanitize_line(genesis.name),
            "family": genesis.architecture,
            "num_weights": read_family(genesis).num_weights,
            "num_parameters": genesis.num_coordinates,
            "dataset": sanitize_line(dataset.name, 200),
            "hub_repo": dataset.hub_repo,
            "install_commands": format_install_commands(config.installer, extras),
        }

    def _check(self, config: NodeConfig) -> None:
        folder = self._folder
        if not folder.has_genesis:
            raise SpikemeshError("only the admin's node or a sealer can write the page.", hint="Join without --page.")
        genesis = folder.read_genesis()
        if not genesis.is_public or not has_family(genesis):
            hint = f"Omit --page. If it is saved, run `spikemesh config {quote_path(folder.path)} --unset page`."
            raise SpikemeshError("only a run that was created with `init --public` can have a page.", hint=hint)
        if not config.installer:
            hint = "Pass the URL at which you serve the result of `make installer` (--installer)."
            raise SpikemeshError("the page must tell volunteers how to install spikemesh.", hint=hint)
        if self._path.resolve().is_relative_to(folder.path.resolve()):
            hint = "Choose a file outside of it (--page)."
            raise SpikemeshError("the node's folder holds secret keys, so it must not hold the page.", hint=hint)
        check_can_make_folder(self._path.parent)

    @contextlib.contextmanager
    def keep_current(self, show: Listener) -> Iterator[Listener]:
        """Yield a listener for the node's events. Write the page from the node's start on, and once more at the end.

        A failure does not stop the node. It is logged and passed to `show`, unless the last attempt had the same one.
        """
        stopping = threading.Event()
        last_failure = None

        def refresh(*, is_running: bool) -> None:
            nonlocal last_failure
            failure = None
            try:
                self.write(is_running=is_running)
            except (SpikemeshError, OSError) as error:
                failure = Notice.failure(Code.RECORDING_FAILED, "write the public page", error)
            if failure is not None and failure != last_failure:
                log_event(self._folder.path, failure)
                show(failure)
            last_failure = failure

        def repeat() -> None:
            start_s = time.monotonic()
            period_s = MIN_PERIOD_S
            while not stopping.wait(period_s):
                refresh(is_running=True)
                period_s = min(MAX_PERIOD_S, MIN_PERIOD_S + PERIOD_PER_UPTIME * (time.monotonic() - start_s))
            refresh(is_running=False)

        thread = threading.Thread(target=repeat, name="spikemesh public page", daemon=True)

        def listen(event: Notice) -> None:
            # Until the node has started, the folder may belong to another process, which has its own page.
            if event.code == Code.NODE_STARTED and not thread.is_alive():
                thread.start()
            elif event.code == Code.NODE_STOPPED:  # After a signal, the process exits without leaving the block.
                stop()

        def stop() -> None:
            stopping.set()
            if thread.is_alive():
                thread.join()

        try:
            yield listen
        finally:
            stop()

    def write(self, *, is_running: bool) -> None:
        """Replace the file, unless the node has no status yet. A stopped node has no ticket, so its last one stays."""
        stats = self._folder.read_statistics()
        if stats is None:
            return
        if stats.role != "sealer" and not stats.sealing.is_admin:
            raise SpikemeshError("this node is neither the admin's nor a sealer, and the page would reveal its address")
        if self._folder.ticket_path.is_file():
            self._ticket = get_public_ticket(self._folder)
        if not self._ticket:
            return
        records = read_records(self._folder.path)  # A stopping sealer adds a pool after it has saved its member list.
        workers, num_other_workers = list_credited(records)
        sample = read_json(self._folder.path / model_sample.FILE_NAME, model_sample.ModelSample)
        state: State = {
            "public": {
                **self._description,
                "join_command": " ".join(["spikemesh", "join", self._ticket, *self._join_options]),
                "usage": estimate_typical_costs(records.roster)._asdict(),
                "is_running": is_running,
                "num_tokens": records.num_tokens,
                "num_banned_tokens": records.num_banned_tokens,
                "budget_tokens": records.budget_tokens,
                "workers": workers,
                "num_other_workers": num_other_workers,
            },
            "validation_curve": [(point.num_tokens, point.bits_per_byte) for point in stats.validation_curve],
            "sample": sanitize_text(sample.text) if sample is not None and self._has_sample else "",
            "frozen_s": time.time(),
        }
        self._path.parent.mkdir(parents=True, exist_ok=True)
        write_file_atomic(self._path, render_page(state, "public").encode())
