"""Checks of a node's folder for `spikemesh doctor`. They load each file with the code that `spikemesh join` uses.

Every check takes the folder and the genesis. It yields an `ok` or a `note`, or nothing. For a problem that would
prevent joining it raises, and `check_folder` turns the exception into an error finding.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from spikemesh.errors import InvalidData, SpikemeshError, StoreBusy, StoreError, TicketError, missing_packages
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.health import find_notices
from spikemesh.run.pause import find_role_pause
from spikemesh.swarm.crdt import Genesis
from spikemesh.ui.cli.commands.doctor.finding import Finding, note, ok, problem


def check_folder(run: RunFolder) -> Iterator[Finding]:
    """Run all checks of the folder. They need its genesis, but any other error does not prevent the next check."""
    try:
        genesis = run.read_genesis()
    except (TicketError, StoreError) as error:
        yield problem("run", error)
        return
    if missing_packages("node"):  # `check_version` reports this.
        return
    checks = {
        "options": check_options,
        "files": check_small_files,
        "keys": check_keys,
        "health": check_health,
        "folder": check_store,
        "restore points": check_restore_points,
        "training": check_training_state,
        "dataset": check_dataset,
        "capacity": check_capacity,
    }
    reported = set()  # Several checks read the options, and all of them fail in the same way if those are invalid.
    for name, check in checks.items():
        try:
            yield from check(run, genesis)
        except SpikemeshError as error:
            if str(error) not in reported:
                yield problem(name, error)
            reported.add(str(error))


def check_options(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Check `config.toml`."""
    run.read_config()
    yield ok("options", "the saved options are valid")


def check_small_files(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Compare the small files, of which the node keeps a second copy, with those copies."""
    from spikemesh.run.damage import find_damaged_files

    paths = [] if run.is_running else [damage.fields["path"] for damage in find_damaged_files(run)]
    if paths:
        yield note("files", f"missing or damaged: {', '.join(paths)}", "The node repairs this when it starts.")


def check_keys(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Check the node's key, its invite and the admin key."""
    from spikemesh.run.keys import load_admin_key, load_identity

    load_identity(run)
    run.read_invite()
    load_admin_key(genesis)
    return iter(())  # Each call above raises if its file is unusable, so there is nothing else to report.


def check_health(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Report why the node cannot contribute, and its other problems. This only reads the statistics that it saved."""
    statistics = run.read_statistics()
    if statistics is None:
        return
    role_pause = find_role_pause(statistics.role, run.path, is_public=genesis.is_public)
    if role_pause is not None and (statistics.role == "banned" or run.read_config().train):
        yield note("membership", role_pause.text, role_pause.hint)
    for notice in find_notices(statistics, is_running=run.is_running):
        yield note("health", notice.text, notice.with_folder(run.path).hint)


def check_store(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Load the initial weights (`theta0`) and the ledger."""
    from spikemesh.run.merged_weights import read_initial_tensors
    from spikemesh.run.restore.set_aside import refuse_while_catching_up
    from spikemesh.run.startup import load_ledger
    from spikemesh.swarm.store import Store

    refuse_while_catching_up(run)
    try:
        with Store.open(run.path, create=False) as store:
            theta0 = read_initial_tensors(run.path, genesis, ["theta0"])["theta0"]
            ledger = load_ledger(store, genesis, theta0, run.read_config())
            paths = [ledger.name_blob(digest) for digest in ledger.check_blobs()]
    except StoreBusy:
        yield ok("folder", f"{run.path} is in use by a running node, so its model was not checked")
        return
    if paths:
        yield note("folder", f"missing or damaged: {', '.join(paths)}", "The node will download these from a peer.")
    else:
        yield ok("folder", f"{run.path} has an intact model and holds {len(ledger.records)} records")


def check_restore_points(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Read each restore point to its end, to detect damage."""
    from spikemesh.run.restore.file import verify_point
    from spikemesh.run.restore.points import list_points

    for point in list_points(run.path):
        try:
            verify_point(point.path, genesis)
        except (StoreError, TicketError) as error:
            if point.path.exists():  # A running node may have deleted it meanwhile.
                yield note("restore points", error.problem, "The node does not need it to run.")


def check_training_state(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Check the saved optimizer state, and the files of a worker that trains with `spikemesh.attach`."""
    from spikemesh.diloco.attached_model import read_local_file, read_progress
    from spikemesh.diloco.rounds.saved_state import open_state

    if run.is_running:
        return
    read_progress(run)
    read_local_file(run.frozen_path)
    for path in run.path.glob("optimizer/*.safetensors"):
        try:
            with open_state(path):
                pass
        except InvalidData as error:
            yield note("training", f"{path} is damaged: {error}", "Training will resume with a fresh optimizer state.")


def check_dataset(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Check that the node's dataset, if it has one, is usable and is the one that the node last trained on."""
    from spikemesh.lm.registry import has_family
    from spikemesh.lm.worker_data import load_own_dataset

    config = run.read_config()
    if config.train and config.data and has_family(genesis):
        dataset = load_own_dataset(run, config, is_explicit=False)
        yield ok("dataset", f"{dataset.name} is usable")


def check_capacity(run: RunFolder, genesis: Genesis) -> Iterator[Finding]:
    """Check that this machine has the code of the run's model, and that it fits in its memory and on its disk."""
    from spikemesh.lm.public import make_screening_model
    from spikemesh.lm.registry import has_family
    from spikemesh.run.costs.capacity import check_join
    from spikemesh.run.keys import load_identity, will_be_guest
    from spikemesh.run.merged_weights import read_records

    if run.is_running:  # Its own memory would count as unavailable.
        return
    config = run.read_config()
    training = None
    if config.train and has_family(genesis) and not missing_packages("train"):
        from spikemesh.lm.worker_trainer import place_model

        training = place_model(config, genesis, ThreadPoolExecutor(1))
    is_guest = genesis.is_public and will_be_guest(run, read_records(run.path).roster)
    if genesis.is_public and (identity := load_identity(run)):
        roster = read_records(run.path).roster
        if identity.id in roster.sealers:  # Even without training, this node needs the model's code and text.
            make_screening_model(genesis, config, is_aggregator=True, settings=roster.settings)
    state_bytes = training.state_bytes if training else None
    check_join(run.path, genesis, state_bytes=state_bytes, config=config, is_guest=is_guest)
    yield ok("capacity", f"the memory and the disk suffice to {'train' if training else 'store'} this run's model")
