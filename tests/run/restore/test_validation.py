"""A restore point that a member sends is hostile until it has been validated, and only a valid one is taken in."""

from __future__ import annotations

import random
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.errors import ModerationError, SpikemeshError, StoreCorrupt, TicketError
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.restore import validation
from spikemesh.run.restore.file import write_point
from spikemesh.run.restore.points import FOLDER_NAME, SUMMARY
from spikemesh.run.restore.validation import import_point
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import RecordSet, Replica
from spikemesh.swarm.crdt.history import PAGE_RECORDS, pack_records
from spikemesh.swarm.crdt.moderation import AddInvite
from spikemesh.swarm.crdt.sealing import seal as draft_seal
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import get_blob_path
from testbed.sealing import apply_action
from testbed.simulator.fixtures import ADMIN_KEY, make_identity, make_update
from tests.run.pruning_node import contribute, seal
from tests.run.restore.keeping import Keeping, sign_erased

STRANGER = 9


def rewrite(path: Path, name: str, change: Callable[[bytes], bytes]) -> None:
    """Change or add one member of a restore point, and keep its checksums valid."""
    with zipfile.ZipFile(path) as archive:
        members = {member: archive.read(member) for member in archive.namelist()}
    members[name] = change(members.get(name, b""))
    with zipfile.ZipFile(path, "w") as archive:
        for member, data in members.items():
            archive.writestr(member, data)


def flip(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


def make_forgeries(ledger: Ledger) -> dict[str, tuple[str, Callable[[bytes], bytes]]]:
    """Return the member to change and the change, by the part of the error that shows which check has failed."""
    outsider, _ = make_update(STRANGER, 1, invite=None, run_id=ledger.run_id)
    key = make_identity(STRANGER)
    unauthorized = sign_erased(ledger, draft_seal(RecordSet(ledger.roster, ledger.manifest), key.id), key)
    (decision,) = ledger.roster.signed
    signature = decision.wire[:SIGNATURE_BYTES]
    return {
        "does not have its digest": ("chunks/0", lambda data: flip(data, len(data) - 1)),
        "decision has no valid signature": ("roster", lambda data: data.replace(signature, flip(signature, 0))),
        "manifest.*signature": ("manifest", lambda data: flip(data, 0)),
        "is not a sealer": ("manifest", lambda _: unauthorized.signed.wire),
        "signature": ("tail", lambda data: flip(data, 2)),
        "does not count": ("tail", lambda _: pack_records([outsider])),
    }


@pytest.fixture
def sent(node: Keeping, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A member's point with a decision, a sealed update and an unsealed one. Its name is that of a node's own pin."""
    ledger = node.ledger
    apply_action(ledger, AddInvite("alice", bytes(32)), ADMIN_KEY)
    contribute(ledger)
    seal(ledger)
    contribute(ledger)
    path = tmp_path_factory.mktemp("mail") / "inbox" / "0001-20260314T090000Z-pinned.zip"
    write_point(path, ledger.replica, 1 << 20)
    return path


def list_files(node: Keeping) -> set[Path]:
    return set((node.folder / FOLDER_NAME).iterdir())


def test_a_valid_file_is_copied_but_does_not_become_one_of_the_nodes_own_points(node: Keeping, sent: Path) -> None:
    points = node.points
    copy = node.folder / FOLDER_NAME / import_point(RunFolder(node.folder), sent)
    assert read_merged_weights(copy).digest.hex() == node.digest
    assert node.points == points

    # Another file with the same name must not replace the copy, which the admin may be about to confirm.
    contribute(node.ledger)
    write_point(sent, node.ledger.replica, 1 << 20)
    assert import_point(RunFolder(node.folder), sent) != copy.name


def test_a_file_must_have_only_genuine_records(node: Keeping, sent: Path) -> None:
    files = list_files(node)
    intact = sent.read_bytes()
    for message, (name, change) in make_forgeries(node.ledger).items():
        sent.write_bytes(intact)
        rewrite(sent, name, change)
        with pytest.raises(StoreCorrupt, match=message):
            import_point(RunFolder(node.folder), sent)
    assert list_files(node) == files


def test_a_file_of_another_run_or_of_excessive_size_is_refused(
    node: Keeping, sent: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rewrite(sent, SUMMARY, lambda data: data.replace(node.ledger.run_id.hex().encode(), b"0" * 64))
    with pytest.raises(TicketError):
        import_point(RunFolder(node.folder), sent)
    monkeypatch.setattr(validation, "MAX_RECORDS_BYTES", 0)
    with sent.open("ab") as file:
        file.truncate(1 << 26)
    with pytest.raises(ModerationError):
        import_point(RunFolder(node.folder), sent)


def test_mutated_files_raise_only_expected_errors(node: Keeping, sent: Path) -> None:
    intact = sent.read_bytes()
    with zipfile.ZipFile(sent) as archive:
        names = archive.namelist()
    rng = random.Random(0)
    num_refused = 0
    for attempt in range(200):
        sent.write_bytes(intact)
        if attempt % 2:  # The archive's checksums stay valid, so the change reaches the decoders.
            rewrite(sent, rng.choice(names), lambda data: data[: rng.randrange(len(data) + 1)] + rng.randbytes(3))
        else:  # The archive's directory is at its end.
            sent.write_bytes(flip(intact, len(intact) - rng.randrange(1, 500)))
        try:
            records = validation.validate_point(sent, node.ledger.genesis, node.folder)
        except SpikemeshError:
            num_refused += 1
        else:
            assert records == node.ledger.records
    assert num_refused >= 100


def test_older_pages_come_from_the_admins_store_and_must_be_there(node: Keeping, sent: Path) -> None:
    ledger = node.ledger
    updates = [make_update(0, seq, delta=b"%d" % seq, run_id=ledger.run_id)[0] for seq in range(1, PAGE_RECORDS + 1)]
    records = RecordSet(ledger.roster, ledger.manifest, {record.id: record for record in updates})
    assert ledger.adopt(sign_erased(ledger, draft_seal(records, ADMIN_KEY.id)))
    without_tail = Replica(RecordSet(ledger.roster, ledger.manifest), ledger.replica.accumulator)
    first_page = ledger.manifest.body.pages[0]
    write_point(sent, without_tail, max_records_bytes=first_page.num_bytes)
    import_point(RunFolder(node.folder), sent)

    get_blob_path(node.folder / "blobs", first_page.hash).unlink()
    with pytest.raises(ModerationError):
        import_point(RunFolder(node.folder), sent)
