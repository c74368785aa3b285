"""`Run`, the handle that `spikemesh.create`, `spikemesh.open` and `spikemesh.join` return."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from spikemesh.errors import ModelMismatch, StoreBusy, require_extras
from spikemesh.run.admin.api import Moderation
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.node_thread import NodeThread, find_node
from spikemesh.run.pause import Pause
from spikemesh.run.restore.points import RestorePoint, list_points, release_pins
from spikemesh.utils.units import quote_path


class Run(Moderation):
    """A handle to a run's folder on this machine, returned by `create`, `open` and `join`.

    A handle from `join` also owns a node that runs in a background thread of this process. Stop that node with
    `leave()`, or use the handle as a context manager. The properties and `statistics()` read the folder, so they can be
    used before, while and after a node runs.

    Example:
        >>> import spikemesh
        >>> run = spikemesh.open("runs/mine")
        >>> run.name, run.statistics().num_updates
        ('mine', 0)
    """

    def __init__(self, folder: RunFolder, model: ModelFunctions, node: NodeThread | None = None) -> None:
        self._folder = folder
        self._model = model
        self._node = node

    def __repr__(self) -> str:
        return f"Run({str(self.path)!r})"

    @property
    def path(self) -> Path:
        """The node's folder, which holds its secret key, the initial weights and the run's updates."""
        return self._folder.path

    @property
    def id(self) -> str:
        """The run's unique ID: the hash of the run's immutable description, as 64 hex digits."""
        return self._folder.read_run_id().hex()

    @property
    def name(self) -> str:
        """The human-readable name that was passed to `create`. It need not be unique."""
        return self._folder.read_genesis().name

    @property
    def ticket(self) -> str:
        """The ticket that other volunteers pass to `join`.

        It is a secret: it carries this node's invite, so any holder becomes a member and can change the model. In
        a public run it carries no invite, and makes its holder a guest. See also `get_ticket` and `invite`.

        Raises:
            TicketError: If no node is running in this folder and the run has no bucket. A joining node would then have
                nowhere to download the run from.
        """
        return self.get_ticket()

    def statistics(self) -> NodeStatistics | None:
        """Return the node's latest statistics, such as its peers, updates, traffic and loss.

        Returns:
            The statistics, which are at most half a second old while the node runs, or None if it has never run.
        """
        return self._folder.read_statistics()

    def restore_points(self) -> list[RestorePoint]:
        """Return the older merged models that this node has kept, oldest first.

        The `path` of each can be passed to `rollback`, to `create` as `init_from`, and wherever a model file can.
        """
        return list_points(self.path)

    def release_pins(self) -> list[RestorePoint]:
        """Release the pinned restore points, so that the next pin becomes the oldest one, and return them.

        They then rotate like the others, and are usually deleted when the next restore point is saved.
        """
        return release_pins(self.path)

    def load_model(self) -> Any:
        """Return the run's current merged model as a new `SpikingLM`. This also works while a node is training."""
        require_extras("train", what="load_model")
        if self._model.load is None:
            hint = f"Save its weights with `spikemesh export {quote_path(self.path)} -o model.safetensors`."
            raise ModelMismatch("only your own code can build this run's model.", hint=hint)
        return self._model.load(self.path)

    def wait(self, timeout_s: float | None = None, *, on_progress: Callable[[str], None] | None = None) -> None:
        """Block until this node has finished the run's training rounds.

        The node keeps serving its peers afterward, until you call `leave()`. If an exception stopped the node, this
        method raises that exception. An interrupt, such as Ctrl-C, ends the wait but does not stop the node.

        Args:
            timeout_s: The longest time to wait, in seconds. None waits indefinitely.
            on_progress: A function such as `print`, which is called in this thread with a one-line summary whenever
                the round or the state of training has changed, at most twice a second.

        Raises:
            TimeoutError: If training has not finished within `timeout_s`.
            ValueError: If this handle does not come from `join`.
        """
        if self._node is None:
            raise ValueError(f"there is no node to wait for: {self.path} was opened, not joined. Call join() first")
        self._node.wait(timeout_s, on_progress)

    def pause(self, for_s: float | None = None) -> None:
        """Pause training. The node keeps serving its peers, and the pause persists across restarts.

        Args:
            for_s: The length of the pause, in seconds. None pauses until `resume()` is called.

        Raises:
            ValueError: If `for_s` is not positive, or is more than 366 days.
        """
        self._folder.write_pause(Pause(since_s=time.time(), for_s=for_s))

    def resume(self) -> None:
        """Resume training after `pause()`."""
        self._folder.write_pause(None)

    def leave(self) -> None:
        """Shut the node down cleanly and wait until it has stopped.

        Progress is saved, and a later `join` on the same folder resumes from there. A second `leave()` has no effect.

        A handle from `open` or `create` stops the node that `join` started in this process.

        Raises:
            StoreBusy: If the node runs in another process, or was started by `attach`.
        """
        if (node := self._node or find_node(self.path)) is not None:
            if node.owner_call:
                raise node.make_busy_error()
            node.leave()
        elif self._folder.is_running:
            raise StoreBusy(f"another process is running the node in {self.path}. Stop it there, such as with Ctrl-C.")

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        if self._node is not None:
            self.leave()
