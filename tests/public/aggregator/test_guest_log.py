"""An aggregator's log of outcomes stays bounded and fair under a flood of keys."""

from __future__ import annotations

from msgspec.structs import replace

from spikemesh.public.aggregator.guest_log import MAX_LOGGED_KEYS, MAX_SCREENED_KEYS, RECENT_ROUNDS, GuestLog
from spikemesh.public.limits import MAX_NEW_KEYS
from spikemesh.public.protocol import Rejection
from testbed.simulator.fixtures import make_update

KEYS = [number.to_bytes(32) for number in range(600)]


def test_flood_does_not_displace_an_established_guest_or_a_persistent_offender() -> None:
    update = make_update(1, 1)[0].body
    log = GuestLog(lambda key: key == update.signer)
    for seq in (1, 2):
        log.add(replace(update, seq=seq), Rejection.LOW_REPUTATION)
    for number in range(MAX_LOGGED_KEYS + 10):
        log.add(replace(update, signer=number.to_bytes(32)), Rejection.INVALID)
    assert len(log.get_outcomes(update.signer)) == 2 and not log.get_outcomes(KEYS[0])
    assert log.screened[update.signer].num_updates == 2 and len(log.screened) == MAX_SCREENED_KEYS


def test_share_of_used_work_is_recent_and_neither_a_flood_nor_a_demotion_hides_it() -> None:
    update = make_update(1, 1)[0].body
    established = {update.signer}
    log = GuestLog(lambda key: key in established)
    for rejection in (None, Rejection.HARMFUL, Rejection.FINISHED):
        log.add(update, rejection)
        established.clear()
        for key in KEYS[:MAX_NEW_KEYS]:
            log.add(replace(update, signer=key), None if key[-1] % 2 else Rejection.INVALID)
        log.end_round()
    assert log.recent == {None: update.num_tokens, Rejection.HARMFUL: update.num_tokens}
    for _ in range(RECENT_ROUNDS):
        log.end_round()
    assert not log.recent
