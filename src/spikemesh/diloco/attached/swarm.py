"""`attach`, which makes any PyTorch training loop a worker of a run.

`attach` checks its arguments and returns a `Swarm`. The `Swarm` hooks `optimizer.step()`, and passes each step on to an
`AttachedNode`, which does the work. With `torch.distributed`, only rank 0 has that node. The other ranks wait in
`AttachedModel.follow` and carry out its commands, until it releases them.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Literal, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from spikemesh import errors
from spikemesh.diloco.attached.hooks import Hooks, describe_unseen_replays, is_attached, is_capturing
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.node import AttachedNode, Ending
from spikemesh.diloco.attached.start import Settings, iter_folders
from spikemesh.diloco.model_functions import ATTACHED_MODEL
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.run.config.parsing import normalize_bucket_urls
from spikemesh.run.handle import Run


def attach(
    model: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    run: str | Path,
    *,
    sync_every: int | Literal["auto"] = "auto",
    evaluate: Callable[[], float | Tensor] | None = None,
    workers: int = 1,
    pace_timeout_s: float | None = None,
    exit_timeout_s: float = 60.0,
    folder: str | Path | None = None,
    buckets: Sequence[str | Path] = (),
    options: Mapping[str, object] = {},
    topk_fraction: float = 0.25,
    max_change: float | None = None,
    local: Sequence[str] = (),
) -> Swarm:
    """Train `model` together with other workers, in your own training loop.

    This is asynchronous DiLoCo (Douillard et al. 2023) with compressed updates. After every `sync_every` calls of
    `optimizer.step()`, the largest changes in the weights are published. The updates of other workers are added to the
    model between steps. A peer never raises an exception in your loop, and holds it up only if you pass `workers`.

    With `torch.distributed`, call this on all ranks. They then count as one worker.

    If an earlier `Swarm` of this thread still has the model or the folder, as after an interrupted notebook cell, it is
    closed first. A `Swarm` whose `with` block is still running is never closed.

    Args:
        model: The model, which may be wrapped in DDP, FSDP2 or `torch.compile`. Its parameters are shared if they
            require gradients and belong to `optimizer`. So are its buffers and small frozen parameters, up to 16 MiB.
        optimizer: The optimizer, or a list of optimizers in the order in which they step. It is not saved or restored.
            If the loop goes on with a new optimizer for the same parameters, that one takes its place.
            If a CUDA graph captures its step, call `Swarm.after_replay` after each replay.
        run: A new folder creates a run from the model's current weights. A ticket joins a run, and the folder of an
            earlier call resumes it. Both replace the model's weights with the run's.
        sync_every: The number of steps per round. "auto" starts with 50, and lengthens rounds to at most 500 steps if
            this machine publishes slowly. If the run's creator has passed a number, "auto" uses that number.
        evaluate: Returns the model's loss on a small, fixed held-out batch. With it, an update that clearly harms the
            merged model is withheld, and a merged model that is clearly worse than its best is reported. It is called
            three times per round and while `close` waits, in your thread, in evaluation mode and without gradients.
        workers: The size of a group that starts and ends together. A run without updates then waits for that many
            directly connected workers. A worker that gets more than a round ahead waits for the slower ones, inside
            `optimizer.step()`. Each worker also waits for the others on exit, except after an error.
        pace_timeout_s: With `workers`, the longest time that one round waits for slower workers. The default is ten
            times as long as this worker takes for a round, and at least 30 s. With 0, the loop does not wait for them.
        exit_timeout_s: The longest time to wait for other nodes on exit.
        folder: The node's folder when `run` is a ticket. The default is in `runs/`, and is named after the run's ID.
        buckets: Shared folders or object storage URLs to exchange updates through, in addition to direct connections.
        options: Options of the node, as in `spikemesh config`, such as `{"bind": "0.0.0.0:4433", "name": "ada"}`.
        topk_fraction: For a new run, the fraction of the parameters that each update sends.
        max_change: For a new run, the largest plausible root-mean-square change of the weights in one round. A larger
            update is withheld. This also sets the numeric range of updates. The default follows from the learning rate.
        local: The names of tensors that are not shared, and in which workers may differ, such as `["teacher.*"]`. Any
            other such tensor raises `ModelMismatch` once it differs from the creator's, or a new optimizer trains it.

    Returns:
        The connection to the run. Use it in a `with` statement, or call its `close` method.

    Raises:
        ModelMismatch: If the run is public, trains another architecture or has another base model. The model is not
            changed.
        TicketError: If the ticket is invalid or has no invite.
        PeerUnreachable: If the run cannot be downloaded from the ticket's peers or buckets.
        StoreBusy: If another process is using the folder.
        ValueError: If an argument is invalid.

    Example:
        >>> import spikemesh, torch
        >>> model = torch.nn.Linear(4, 1)
        >>> optimizer = torch.optim.AdamW(model.parameters())
        >>> with spikemesh.attach(model, optimizer, "runs/linear", options={"bind": "127.0.0.1:0"}) as swarm:
        ...     for batch in torch.randn(60, 8, 4):
        ...         model(batch).square().mean().backward()
        ...         optimizer.step()
        ...         optimizer.zero_grad()
        >>> swarm.step, len(swarm.run.log())
        (60, 2)
    """
    errors.require_extras("node", what="attach")
    wrapped_optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    optimizers = [_unwrap_optimizer(wrapped) for wrapped in wrapped_optimizers]
    if not isinstance(model, nn.Module) or not optimizers:
        raise ValueError(f"expected a torch.nn.Module and an optimizer, got {type(model).__name__} and {optimizer!r}")
    if not isinstance(run, str | os.PathLike) or not str(run).strip():
        raise ValueError(f"expected a folder or a ticket, got {run!r}. A run has a ticket only while a worker runs")
    if evaluate is not None and not callable(evaluate):
        raise ValueError(f"expected `evaluate` to be a function that returns the held-out loss, got {evaluate!r:.80}")
    errors.check_is_list(local, "local")
    settings = Settings(
        sync_every=sync_every,
        workers=workers,
        pace_timeout_s=pace_timeout_s,
        exit_timeout_s=exit_timeout_s,
        node_options={**options, "bucket": normalize_bucket_urls(buckets), "train": True},
        topk_fraction=topk_fraction,
        max_change=max_change,
    )
    folder_path = None if folder is None else Path(folder)
    first_choice = next(iter_folders(run, folder_path)).resolve()
    for swarm in [*_OPEN_SWARMS]:
        swarm._close_if_abandoned(model, first_choice)
    if is_attached(model):
        raise ValueError("this model is attached already. Call close() on its Swarm first")
    attached = AttachedModel(model, optimizers, evaluate, local)
    return Swarm(attached, first_choice, lambda: AttachedNode(attached, run, folder_path, settings))


def _unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside the wrappers of libraries such as Accelerate and Lightning."""
    if type(optimizer).__name__ == "LightningOptimizer" or not hasattr(optimizer, "_optimizer_step_post_hooks"):
        inner = getattr(optimizer, "optimizer", None)
        if not isinstance(inner, Optimizer):
            raise ValueError(f"expected a torch.optim.Optimizer, got {type(optimizer).__name__}")
        return _unwrap_optimizer(inner)
    return optimizer


class _Status(NamedTuple):
    """The state that rank 0 sends to the other ranks after attaching and after closing."""

    step: int = 0
    data_seed: int = 0
    digest: str = ""
    ticket: str = ""
    error: str = ""


class _Origin(NamedTuple):
    """The circumstances of a call of `attach`."""

    pid: int
    thread: threading.Thread
    folder: Path
    """The folder that the arguments name, resolved. A ticket leads to another one if this one is busy."""
    handled_error: BaseException | None
    """The exception that the caller was handling, if any."""


class Swarm:
    """A model's connection to a run, as returned by `attach`.

    Attributes:
        step: The number of optimizer steps that this worker has taken. After resuming, it continues from the last round
            that the worker published.
        data_seed: A seed for the order of the training data. It differs between workers and changes when a worker
            resumes, but is the same on all ranks of one worker.
        digest: The hash of the merged model that was last loaded, by `attach` or by `close`. Workers with equal
            digests have identical weights and buffers, except for the tensors in `local`.
    """

    def __init__(self, model: AttachedModel, folder: Path, start_node: Callable[[], AttachedNode]) -> None:
        self._model = model
        self._origin = _Origin(os.getpid(), threading.current_thread(), folder, sys.exception())
        self._is_in_block = False
        self._node: AttachedNode | None = None

        def start() -> AttachedNode:
            self._node = start_node()
            return self._node

        try:
            self._run_on_rank_0(start)
        except BaseException:
            model.ranks.close()
            raise
        self._hooks: Hooks | None = Hooks(model, self._after_step)
        _OPEN_SWARMS.add(self)

    def _run_on_rank_0(self, work: Callable[[], AttachedNode]) -> None:
        """Call `work` on rank 0, and share its outcome with the other ranks."""
        ranks = self._model.ranks
        status = _Status()
        if ranks.rank:
            self._model.follow()
            status = ranks.receive(_Status)
            ranks.barrier()
            if status.error:
                raise errors.SpikemeshError(f"rank 0 failed: {status.error}")
        else:
            try:
                node = work()
                status = _Status(node.learner.step, node.data_seed, node.digest, node.ticket)
            except BaseException as error:
                status = _Status(error=f"{type(error).__name__}: {error}")
                raise
            finally:
                self._model.release()
                ranks.send(status)
                ranks.barrier()
        self.step = status.step
        self.data_seed = status.data_seed
        self.digest = status.digest
        self._ticket = status.ticket

    def _after_step(self) -> None:
        self.step += 1
        if self._node is None:
            self._model.follow()
        else:
            self._node.after_step()
            self._model.release()
            self._node.raise_if_differing()

    def after_replay(self) -> None:
        """Count a step that a CUDA graph has taken. Call this after each replay of a graph with `optimizer.step()`.

        A replay runs no hooks, so this does what `optimizer.step()` otherwise would. It changes the weights in place,
        which keeps the graph valid. With `torch.distributed`, call it on all ranks. After `close`, it has no effect.

        Raises:
            ValueError: If it is called during the capture.
        """
        if is_capturing():
            raise ValueError("after_replay cannot be captured in a CUDA graph. Call it after graph.replay()")
        if self._hooks is not None:
            self._hooks.after_replay()

    @property
    def run(self) -> Run:
        """A handle to the node's folder, for statistics and moderation. With several ranks, only rank 0 has one."""
        if self._node is None:
            raise ValueError("only rank 0 has a node. Use swarm.run on that rank")
        return Run(self._node.folder, ATTACHED_MODEL)

    def log(self, *, loss: float | Tensor | None = None, num_tokens: int = 0) -> None:
        """Report progress for `spikemesh status`. A loss that is on a GPU is read at most once per second.

        While a CUDA graph is being captured, this has no effect. Call it after each replay instead.

        Args:
            loss: The training loss of the latest step, in any unit.
            num_tokens: The number of tokens or samples since the last call.
        """
        if isinstance(loss, Tensor) and loss.numel() != 1:
            raise ValueError(f"the loss must be one number, got a tensor of shape {[*loss.shape]}")
        if num_tokens < 0:
            raise ValueError(f"num_tokens must not be negative, got {num_tokens}")
        if is_capturing():
            return
        if self._hooks is not None:
            self._hooks.note_log()
        if self._node is not None:
            self._node.log(loss, int(num_tokens))

    def invite(self, name: str | None = None) -> str:
        """Return a ticket that others can pass to `attach`. Keep it secret, because it grants write access.

        Args:
            name: Create a separate invite with this name, which can later be banned on its own. Only rank 0 of the
                run's creator can do that. By default, the ticket carries this worker's own invite.
        """
        if name is not None:
            return self.run.invite(name)
        return self._ticket if self._node is None else self.run.ticket

    def close(self) -> None:
        """Publish the partial round, wait for its delivery, and load the merged weights into the model.

        If the last update cannot be published, for example because this worker was banned, the model keeps its own
        weights and a warning is logged. A second call has no effect.

        With `evaluate`, this warns if the merged model is clearly worse than at its best. If it is called while an
        exception is being handled, as in a `finally` clause, it does not wait for other workers to finish.

        Raises:
            SpikemeshError: If the node failed earlier, for example on a full disk. The model keeps its own weights.
                Also if a sealer has signed a wrong sum, which those weights may contain.
            ModelMismatch: If the loop has loaded other weights, has changed a tensor that is not shared, or has
                reported no replay of its CUDA graph.
        """
        has_failed = sys.exception() not in (None, self._origin.handled_error)
        self._close(Ending.FAILED if has_failed else Ending.FINISHED)

    def _close(self, ending: Ending) -> None:
        hooks = self._detach()
        if hooks is None:
            return
        mistake = hooks.undo_load()
        is_finished = ending is Ending.FINISHED  # Otherwise a new error would hide the loop's.
        if hooks.awaits_replay:
            mistake = describe_unseen_replays()
            ending = Ending.UNSEEN_STEPS
        with closing(self._model.ranks):
            self._run_on_rank_0(lambda: self._node.close(ending))  # type: ignore[union-attr]
        if is_finished and mistake is not None:
            raise mistake
        if is_finished and self._node is not None:
            self._node.raise_if_differing()

    def _detach(self) -> Hooks | None:
        """Remove the hooks from the model, and return them. Return None if they were removed already."""
        hooks = self._hooks
        self._hooks = None
        _OPEN_SWARMS.discard(self)
        if hooks is not None:
            hooks.remove()
        return hooks

    def _close_if_abandoned(self, model: nn.Module, folder: Path) -> None:
        """Close this swarm if a new call of `attach` needs its model or its folder, and nobody is using it."""
        origin = self._origin
        is_used_elsewhere = origin.thread is not threading.current_thread() and origin.thread.is_alive()
        if self._is_in_block or is_used_elsewhere or origin.pid != os.getpid():
            return
        own_folder = origin.folder if self._node is None else self._node.folder.path.resolve()
        has_model = self._hooks is not None and self._hooks.observes(model)
        if has_model or folder in (origin.folder, own_folder):
            text = f"closing the earlier Swarm in {own_folder}, which was left open"
            log_notice(Notice.warning(Code.EARLIER_SWARM_CLOSED, text, path=str(own_folder)))
            self._close_quietly(Ending.ABANDONED)

    def _close_quietly(self, ending: Ending) -> None:
        """Save what can be saved, without hiding an error. Other ranks may have failed, so they are not involved."""
        if self._model.ranks.size == 1:
            try:
                self._close(ending)
            except errors.SpikemeshError as error:
                log_notice(Notice.failure(Code.LAST_ROUND_UNPUBLISHED, "end cleanly", error))
        elif hooks := self._detach():
            hooks.undo_load()
            self._model.ranks.close()
            if self._node is not None:
                self._node.abort()

    def __enter__(self) -> Swarm:
        self._is_in_block = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self.close()
        else:
            self._close_quietly(Ending.FAILED)


_OPEN_SWARMS: set[Swarm] = set()


def _close_open_swarms() -> None:
    has_crashed = hasattr(sys, "last_value")  # Python sets this when it prints an uncaught exception.
    for swarm in [*_OPEN_SWARMS]:
        if swarm._origin.pid == os.getpid():  # The processes of a DataLoader inherit this handler.
            swarm._close_quietly(Ending.FAILED if has_crashed else Ending.FINISHED)


# A handler of `atexit` would never run, because Python first waits for the node's thread pool.
threading._register_atexit(_close_open_swarms)  # type: ignore[attr-defined]
