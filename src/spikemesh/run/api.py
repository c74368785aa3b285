"""All of it for those who write Python: `import spikemesh` offers what is public here."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Literal

from spikemesh.errors import SpikemeshError, first_expected_error, require_extras
from spikemesh.node.events import DuplicateKeyDetected
from spikemesh.run.config.node_config import encode_path, make_dataset_options
from spikemesh.run.config.parsing import check_run_name, normalize_bucket_urls
from spikemesh.run.config.presets import DEFAULT_PRESET, with_rounds
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.events import NodeStarted, TrainingFinished
from spikemesh.run.pause import Pause

if TYPE_CHECKING:
    from spikemesh.inference import Datastore
    from spikemesh.node import Event, NodeStatistics
    from spikemesh.run.custom_loop import TrainingContext
    from spikemesh.run.join import JoinPlan


class Run:
    """One run, as a folder of this machine holds it. What `join` returned also has its node running, in this process.

    Leave it by `leave()` or at the end of a `with` block; what the folder says can be read before, during and after.

    >>> import spikemesh
    >>> run = spikemesh.open("runs/mine")
    >>> run.name, run.statistics().num_contributions
    ('mine', 0)
    """

    def __init__(self, folder: RunFolder, node: _NodeThread | None = None) -> None:
        self._folder, self._node = folder, node

    def __repr__(self) -> str:
        return f"Run({str(self.path)!r})"

    @property
    def path(self) -> Path:
        """The folder: identity, records, the merged model."""
        return self._folder.path

    @property
    def id(self) -> str:
        """The run's name, which no other run has: 64 hex digits."""
        return self._folder.read_run_id().hex()

    @property
    def name(self) -> str:
        """What people call it."""
        return self._folder.read_genesis().name

    @property
    def ticket(self) -> str:
        """What others join with. `TicketError` while no node runs in this folder and no bucket has the run."""
        from spikemesh.run.session import get_current_ticket

        return get_current_ticket(self._folder)

    @property
    def model_path(self) -> Path:
        """The merged model as a file; it is there once a volunteer trains here, and at most a minute old."""
        return self._folder.model_path

    def statistics(self) -> NodeStatistics | None:
        """What the node said of itself last, at most half a second ago while it runs; None before its first start."""
        return self._folder.read_statistics()

    def wait(self, timeout_s: float | None = None) -> None:
        """Until the run's rounds are done here; the node then goes on serving others. `TimeoutError` after `timeout_s`.

        Raises what ended the node, if something did.
        """
        if self._node is None:
            raise ValueError(f"nothing to wait for: {self.path} was opened, not joined")
        self._node.done.result(timeout_s)

    def pause(self, for_s: float | None = None) -> None:
        """Train no more until `resume`, or for so long; the node goes on serving others. It lasts over restarts."""
        self._folder.write_pause(Pause(since_s=time.time(), for_s=for_s))

    def resume(self) -> None:
        """Go on training after `pause`."""
        self._folder.write_pause(None)

    def leave(self) -> None:
        """Stop the node in order; the work so far is kept, and `join` goes on with it. Again does nothing."""
        if self._node is not None:
            self._node.leave()

    def __enter__(self) -> Run:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.leave()


def create(
    folder: str | Path,
    *,
    data: str | Path | None = None,
    column: str = "text",
    name: str = "spikemesh",
    init_from: str | Path | Run | None = None,
    preset: str | Path | None = None,
    overrides: Mapping[str, object] = {},
    seed: int = 0,
    rounds: int | None = None,
    buckets: Sequence[str | Path] = (),
) -> Run:
    """A new run: its model, its rules and its start, in a new folder. You are its founder.

    `data` is text to calibrate the start on, and to train on when you `join`: a file or a folder, or None for Python's
    standard library; `column` holds it in rows of a .jsonl or .parquet. `preset` is a model with its training recipe,
    by name or as a TOML file (None: "nano"). With `model`, a run or a model file, the start is that model as it is
    trained, with its settings; of a run also the recipe, unless `preset` names another.
    `settings` replace single ones of it, such as {"model.d_model": 256}; `rounds`, how many contributions one volunteer
    makes, is short for "train.num_rounds". In `buckets`, folders or URLs that others reach too, the run can be joined
    with no node running. `TicketError` if the folder holds a run.

    >>> import spikemesh
    >>> spikemesh.create("runs/mine", preset="tiny", name="mine").name
    'mine'
    """
    require_extras("node", "train")
    from spikemesh.run.create import PretrainedModel, create_run, create_run_from_model, upload_to_buckets
    from spikemesh.train import Corpus

    run_folder, urls, name = RunFolder(Path(folder)), normalize_bucket_urls(buckets), check_run_name(name)
    overrides = with_rounds(overrides, rounds)
    if init_from is not None and data is not None:
        raise ValueError("expected data to calibrate a start on, or a model that is trained, got both")
    if init_from is not None:
        source = init_from.path if isinstance(init_from, Run) else Path(init_from)
        create_run_from_model(run_folder, PretrainedModel.read(source, preset, overrides), name=name)
    else:
        create_run(
            run_folder,
            data=Corpus.load(data, column=column),
            name=name,
            preset=preset or DEFAULT_PRESET,
            seed=seed,
            overrides=overrides,
            node_options=make_dataset_options(_to_path(data), column),
        )
    if urls:
        upload_to_buckets(run_folder, urls)
    return Run(run_folder)


def open(folder: str | Path) -> Run:
    """The run whose node lives in `folder`, to look at. `TicketError` if none does.

    >>> import spikemesh
    >>> len(spikemesh.open("runs/mine").id)
    64
    """
    return Run(RunFolder.open_existing(Path(folder)))


def join(
    run: str | Path | Run,
    folder: str | Path | None = None,
    *,
    data: str | Path | None = None,
    column: str | None = None,
    data_shard: tuple[int, int] | None = None,
    seed: int | None = None,
    train: bool | Callable[[TrainingContext], None] | None = None,
    threads: int | None = None,
    device: str | None = None,
    bind: str | None = None,
    buckets: Sequence[str | Path] = (),
    relay: str | None = None,
    name: str | None = None,
    keep_bytes: int | None = None,
    options: Mapping[str, object] = {},
    not_founder: bool = False,
    on_event: Callable[[Event], None] | None = None,
) -> Run:
    """Take part in a run; returns once the node listens. It runs in a thread, trains unless told not to, and goes on
    where it left when joined again. Its folder remembers what it is told here: None is what was said before.

    `run` is a ticket, or the folder of a run made or joined before. `share` is the part of the text to train on, from
    0, and how many there are; `threads` those of the processor (0: torch decides). The rest is as for `spikemesh join`;
    `settings` are what else `spikemesh settings` shows, by the names there, such as {"hours": "22-7"}.
    Training keeps freed memory in this process, so join before other threads start.

    `train` may be a training loop of your own, with any optimiser and data: a function that is called with the run's
    model and its rounds (`Attached`). See src/spikemesh/examples/custom_loop.py.

    `on_event` is called with what happens, as it happens, in the node's threads: be quick there, and do not raise.
    `str(event)` is a sentence, `type(event).__name__` its kind; the folder's events.jsonl has the same.

    >>> import spikemesh
    >>> with spikemesh.join("runs/mine", bind="127.0.0.1:0") as run:
    ...     run.ticket[:10]
    'spikemesh3'
    """
    from spikemesh.run.join import prepare_join
    from spikemesh.system import keep_freed_memory

    arguments = {
        "data": data and encode_path(Path(data)),
        "column": column,
        "data-shard": data_shard and f"{data_shard[0]}/{data_shard[1]}",
        "seed": seed,
        "train": train if isinstance(train, bool) else None,
        "threads": threads,
        "device": device,
        "bind": bind,
        "bucket": normalize_bucket_urls(buckets),
        "relay": relay,
        "name": name,
        "keep-gb": keep_bytes and keep_bytes / 1e9,
    }
    plan = prepare_join(
        run.path if isinstance(run, Run) else run,
        _to_path(folder),
        {name: value for name, value in arguments.items() if value is not None} | dict(options),
        loop=train if callable(train) else None,
        not_founder=not_founder,
    )
    if plan.training is not None:
        keep_freed_memory()
    return Run(plan.folder, _NodeThread(plan, on_event))


def generate(
    source: str | Path | Run,
    prompt: str | bytes = "def ",
    *,
    num_bytes: int = 200,
    temperature: float | None = None,
    top_k: int = 0,
    top_p: float = 1.0,
    stop: str | Sequence[str] = (),
    seed: int = 0,
    quantize: Literal["int8", "int4"] | None = None,
    datastore: str | Path | Datastore | None = None,
) -> str:
    """Text that goes on from `prompt`, by the merged model of a run, or by a model file. No torch is loaded.

    Each byte is drawn from the `top_k` likeliest (0: all), and of these from the fewest that are together as probable
    as `top_p`; the text ends before `stop`, or the first of several. `weights` may round each weight to 8 or 4 bits.
    The same seed gives the same text; bytes that are no UTF-8 are replaced.

    With `recall`, a file or folder of text, the model also goes by what follows there where it has the same words.
    Sorting it takes a while: for more than one call give `spikemesh.models.Datastore(text)`, of bytes. The temperature
    is 0.7 unless given, and 0.2 if the model recalls.

    >>> import spikemesh
    >>> text = spikemesh.generate("runs/mine", "def ", num_bytes=20)
    >>> text == spikemesh.generate("runs/mine/model.safetensors", "def ", num_bytes=20)
    True
    """
    from spikemesh.inference import sample
    from spikemesh.run.model_file import build_datastore, get_default_temperature, make_inference_model, read_model
    from spikemesh.train import Corpus

    model = make_inference_model(
        *read_model(source.path if isinstance(source, Run) else Path(source)), quantize or "float"
    )
    prompt_bytes = prompt.encode() if isinstance(prompt, str) else prompt
    output = sample(
        model,
        prompt_bytes,
        num_bytes=num_bytes,
        temperature=get_default_temperature(has_datastore=datastore is not None)
        if temperature is None
        else temperature,
        seed=seed,
        top_k=top_k,
        top_p=top_p,
        stop=[text.encode() for text in ((stop,) if isinstance(stop, str) else stop)],
        datastore=build_datastore(Corpus.load(datastore)) if isinstance(datastore, str | Path) else datastore,
    )
    return bytes(output).decode(errors="replace")


class _NodeThread:
    """A node in a thread of its own, with an event loop of its own."""

    def __init__(self, plan: JoinPlan, on_event: Callable[[Event], None] | None) -> None:
        """Returns once the node listens; raises what kept it from that."""
        self._listeners = [self._handle_event] if on_event is None else [on_event, self._handle_event]
        self._plan = plan
        self._started: Future[None] = Future()
        self._ended: Future[None] = Future()
        self._stop_requested = threading.Event()
        self._request_stop = self._stop_requested.set
        self.done: Future[None] = Future()
        threading.Thread(target=self._run, name="spikemesh node", daemon=True).start()
        self._started.result()

    def leave(self) -> None:
        if not self._ended.done():
            with contextlib.suppress(RuntimeError):  # it ended by itself just now
                self._request_stop()
        self._ended.result()

    def _run(self) -> None:
        from spikemesh.run.join import run_node

        work = run_node(self._plan, until=self._run_until_stopped, listeners=self._listeners)
        error: BaseException | None = None
        try:
            asyncio.run(work)
        except BaseException as caught:  # noqa: BLE001  whoever waits for this node gets it, below
            error = caught
            while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
                error = error.exceptions[0]  # a loop of one's own raised it, and whoever waits may expect it
            error = first_expected_error(error) or error
        for future in (self._started, self.done):
            if not future.done():
                future.set_exception(error or SpikemeshError("the node left before the run's rounds were done"))
        if error is None:
            self._ended.set_result(None)
        else:
            self._ended.set_exception(error)

    def _handle_event(self, event: Event) -> None:
        match event:
            case NodeStarted():
                self._started.set_result(None)
            case TrainingFinished():
                self.done.set_result(None)
            case DuplicateKeyDetected() if not self.done.done():
                self.done.set_exception(SpikemeshError(str(event)))

    async def _run_until_stopped(self, work: Coroutine[None, None, None]) -> None:
        task, loop = asyncio.ensure_future(work), asyncio.get_running_loop()

        def request_stop() -> None:
            loop.call_soon_threadsafe(task.cancel)

        self._request_stop = request_stop
        if self._stop_requested.is_set():
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def _to_path(path: str | Path | None) -> Path | None:
    return None if path is None else Path(path)
