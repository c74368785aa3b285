"""`Run`, the handle that `spikemesh.create`, `spikemesh.open` and `spikemesh.join` return.

Its methods read the node's folder, control a node that runs in this process, or pass an admin's command on to
`admin.commands`. That module and `keys` are imported on first use, because reading a run must work without the optional
networking packages (the `node` extra).
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

from msgspec.structs import replace

from spikemesh.errors import ModelMismatch, ModerationError, StoreBusy, check_is_list, require_extras
from spikemesh.notices import Notice, name_folder_in_errors
from spikemesh.run.admin.applicants import Applications, review_codes, review_waiting
from spikemesh.run.admin.guests import GuestFilter, select_guests
from spikemesh.run.admin.history import (
    LogEntry,
    Members,
    check_update_prefix,
    find_key,
    find_update,
    read_log,
    read_members,
)
from spikemesh.run.admin.outcome import Outcome
from spikemesh.run.admin.steering import RunSettings, count_step_tokens, find_rollback_target, read_settings
from spikemesh.run.config.parsing import check_invite_name, parse_duration, parse_tokens
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.model_functions import DatasetRequest, ModelFunctions
from spikemesh.run.monitor.statistics import NodeStatistics, ValidationPoint, describe_curve
from spikemesh.run.node_thread import NodeThread, find_node
from spikemesh.run.pause import Pause
from spikemesh.run.restore.points import RestorePoint, list_points, release_pins
from spikemesh.swarm.codec.codes import find_codes
from spikemesh.swarm.codec.decisions import find_settings_problems
from spikemesh.swarm.crdt import UNCHANGED, RecordSet, Settings
from spikemesh.swarm.crdt.guest_list import MAX_PCS, Approval, Door, derive_code
from spikemesh.swarm.crdt.moderation import (
    Action,
    AddSealer,
    Approve,
    BanGuests,
    BanInvite,
    BanKey,
    RemoveSealer,
    Retract,
    Rollback,
    Steer,
)
from spikemesh.utils.titles import AGGREGATOR, SEALER, SealerTitle
from spikemesh.utils.units import quote_path

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


def _naming_folder(
    method: Callable[Concatenate[Run, Arguments], Result],
) -> Callable[Concatenate[Run, Arguments], Result]:
    """Make the commands in the hints of a method's errors name the run's folder."""

    @functools.wraps(method)
    def call(run: Run, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        with name_folder_in_errors(run.path):
            return method(run, *args, **kwargs)

    return call


def _log_risks(preview: Outcome) -> bool:
    """Accept any decision, because a script cannot be asked, but say what it may cost."""
    for risk in preview.risks.values():
        logging.getLogger(__name__).warning("%s", risk)
    return True


class Run:
    """A handle to a run's folder on this machine, returned by `create`, `open` and `join`.

    A handle from `join` also owns a node that runs in a background thread of this process. Stop that node with
    `leave()`, or use the handle as a context manager. The properties and `statistics()` read the folder, so they can be
    used before, while and after a node runs.

    The methods that moderate the run, such as `ban`, also work whether or not the node is running, in this process or
    another. They raise `ModerationError`, and change nothing, if the admin key is missing or the change is impossible.
    Unlike the command line, they never ask for confirmation, and only log their risks before they sign. Call one with
    `dry_run` first, and check what it discards and `Outcome.risks`. Afterward, check `Outcome.is_delivered`.

    Example:
        >>> import spikemesh
        >>> run = spikemesh.open("runs/mine")
        >>> run.name, run.statistics().num_updates
        ('mine', 0)
    """

    def __init__(
        self,
        folder: RunFolder,
        model: ModelFunctions,
        node: NodeThread | None = None,
        *,
        confirm: Callable[[Outcome], bool] = _log_risks,
    ) -> None:
        self._folder = folder
        self._model = model
        self._node = node
        self._confirm = confirm  # The command line shows the preview of each decision here, and may decline it.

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

    def validation_curve(self) -> list[ValidationPoint]:
        """Return the merged model's losses on the run's validation set, as sealers have signed them, oldest first.

        On a sealer, the last point is that of the final model once `wait` has returned. Other nodes receive it a little
        later. An attached model has none.
        """
        return list(describe_curve(read_records(self.path).curve))

    def restore_points(self) -> list[RestorePoint]:
        """Return the older merged models that this node has kept, oldest first.

        The `path` of each can be passed to `rollback`, to `create` as `init_from`, and wherever a model file can.
        """
        return list_points(self.path)

    def release_pins(self) -> list[RestorePoint]:
        """Release the pinned restore points, and return them.

        A node keeps its oldest and its newest pin. Released pins rotate like other restore points, and are usually
        deleted when the next one is saved.
        """
        return release_pins(self.path)

    @_naming_folder
    def load_model(self) -> Any:
        """Return the run's current merged model in evaluation mode. This also works while a node is training.

        It is a new module from `Family.build`, which for the default family is a `SpikingLM`.
        """
        require_extras("train", what="load_model")
        if self._model.load is None:
            hint = f"Save its weights with `spikemesh export {quote_path(self.path)}`."
            raise ModelMismatch("only your own code can build this run's model.", hint=hint)
        return self._model.load(self.path)

    @_naming_folder
    def wait(self, timeout_s: float | None = None, *, on_progress: Callable[[str], None] | None = None) -> None:
        """Block until the run's budget is spent, and this node has stopped training.

        On a sealer, such as the node that has created the run, it also waits for the final model's validation loss.
        The node keeps serving its peers until you call `leave()`. It trains again if the admin raises the budget, and
        you can then wait again. If an exception stopped the node, this method raises that exception. An interrupt, such
        as Ctrl-C, ends the wait but does not stop the node.

        Args:
            timeout_s: The longest time to wait, in seconds. None waits indefinitely.
            on_progress: A function such as `print`, which is called in this thread with a one-line summary whenever
                the round or the state of training has changed, at most twice a second.

        Raises:
            TimeoutError: If training has not finished within `timeout_s`.
            SpikemeshError: If this is the admin's node, and it has paused because training has gone wrong.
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

    @_naming_folder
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
            hint = f"Stop it with `spikemesh stop {quote_path(self.path)}`."
            raise StoreBusy(f"another process is running the node in {self.path}.", hint=hint)

    @property
    def admin_key_path(self) -> Path:
        """Where this machine looks for the run's admin key. `SPIKEMESH_ADMIN_KEYS` overrides the folder."""
        from spikemesh.run.keys import get_admin_key_path

        return get_admin_key_path(self._folder.read_genesis().admin)

    @_naming_folder
    def get_ticket(self, invite: str | bool = True) -> str:
        """Return a ticket with this node's current address.

        Args:
            invite: The name of the invite to include. False includes none, so that the holder can only follow the run,
                or be a guest if it is public. True gives `Run.ticket`.

        Raises:
            TicketError: If no node is running in this folder and the run has no bucket.
        """
        from spikemesh.run.keys import get_current_ticket

        return get_current_ticket(self._folder, invite)

    @_naming_folder
    def members(self) -> Members:
        """Return who contributes what, and the names of the run's invites."""
        return read_members(self._folder)

    @_naming_folder
    def log(self, limit: int | None = None, *, measure: bool = False) -> list[LogEntry]:
        """Return the run's updates, oldest first, including those that were retracted or rolled back.

        The aggregates of one round make one entry.

        Args:
            limit: Return only this many of the newest updates.
            measure: Measure how each of them changed the evaluation loss, instead of trusting its worker. This takes
                one evaluation per update, and reaches back as far as this node still has the deltas.

        Raises:
            DataError: If `measure` is set and the node's dataset cannot be read.
        """
        return read_log(self._folder, self._model, limit=limit, measure=measure)

    def settings(self) -> RunSettings:
        """Return the run's current settings, and how many tokens of its budget the workers have trained."""
        return read_settings(self._folder)

    @_naming_folder
    def steer(
        self,
        *,
        tokens: int | str | None = None,
        lr: float | None = None,
        round_s: float | None = None,
        round_steps: int | None = None,
        data: str | Path | None = None,
        column: str | None = None,
        accept_data: bool = False,
        apply_at: str | None = None,
        dry_run: bool = False,
    ) -> Outcome:
        """Change settings with one decision. Workers follow without a restart, even if they have finished.

        Args:
            tokens: The budget, counted from the start of the run, such as `500_000` or `"25B"`.
            lr: The peak learning rate. The schedule keeps its shape.
            round_s: The length of a guest's round in seconds. Only a public run has guests.
            round_steps: The number of steps in a member's round.
            data: A dataset on the Hub or at URLs. The tokenizer and the validation set stay, and a worker that has
                brought its own data keeps that.
            column: The column of that dataset's tables that holds the text. The default is `"text"`.
            accept_data: Whether to use `data` although it looks like a mistake, such as a list of URLs.
            apply_at: Where the volunteers of a public run should post their codes, such as the URL of a thread.
            dry_run: Only return what would happen.

        Raises:
            ValueError: If no setting is given, or if a value is out of range.
            DataError: If the dataset is unusable or local, or looks like a mistake.

        Example:
            >>> import spikemesh
            >>> run = spikemesh.open("runs/mine")
            >>> run.steer(tokens="50k", lr=0.002).changes
            ('budget 50k tokens', 'learning rate 0.002')
        """
        genesis = self._folder.read_genesis()
        changes = Settings(
            budget_tokens=None if tokens is None else parse_tokens(tokens),
            learning_rate=None if lr is None else float(lr),
            round_s=None if round_s is None else float(round_s),
            round_tokens=None if round_steps is None else int(round_steps) * count_step_tokens(genesis),
            apply_at=None if apply_at is None else apply_at.strip(),
        )
        for problem in find_settings_problems(changes):
            raise ValueError(problem)
        notices: list[Notice] = []
        if data is not None:
            describe = self._model.for_run(genesis).describe_new_dataset
            if describe is None:
                raise ModelMismatch("this run has no dataset, because each worker's own script chooses its data.")
            current = self.settings()
            budget_tokens = changes.budget_tokens or current.budget_tokens or 0
            remaining_tokens = max(0, budget_tokens - current.num_tokens)
            request = DatasetRequest(data, column, remaining_tokens, accept_data)
            description, notices = describe(genesis, self._folder.read_config(), request)
            changes = replace(changes, dataset=description)
        if changes == UNCHANGED:
            raise ValueError("expected at least one setting to change")
        return self._moderate(lambda _: Steer(changes), dataset_notices=tuple(notices), dry_run=dry_run)

    @_naming_folder
    def invite(self, name: str) -> str:
        """Create an invite and return its ticket, which makes whoever has it a member until the invite is banned.

        Args:
            name: A name that no other invite of this run has had, such as that of the person who gets the ticket.

        Example:
            >>> import spikemesh
            >>> run = spikemesh.open("runs/mine")
            >>> ticket = run.invite("alice")
            >>> run.members().active_invites
            ('default', 'alice')
        """
        from spikemesh.run.admin import commands

        return commands.invite(self._folder, self._model, name).ticket or ""

    @_naming_folder
    def applications(self, text: str | None = None) -> Applications:
        """Preview whom you could approve in a public run, with any signs that one person has made many keys.

        Args:
            text: Any text with codes, such as a forum's thread. By default, this lists everybody who is waiting at
                this node, which must be a running aggregator.
        """
        from spikemesh.run.admin import commands

        waiting = commands.list_applicants(self._folder)
        if text is None:
            return review_waiting(waiting)
        return review_codes(find_codes(text), waiting, read_records(self.path).roster.guest_list)

    def approve(self, codes: str | Sequence[str], *, dry_run: bool = False) -> Outcome:
        """Let PCs be guests of a public run. They start by themselves, and need not have applied yet.

        Args:
            codes: Their codes, or any text that contains them. Check a stranger's text with `applications` first.
            dry_run: Only return what would happen.

        Raises:
            ValueError: If there is no valid code.
        """
        approvals = tuple(map(Approval, _parse_codes(codes)))
        return self._moderate(lambda _: Approve(approvals), dry_run=dry_run)

    def withdraw(self, codes: str | Sequence[str], *, dry_run: bool = False) -> Outcome:
        """Undo `approve` for good. The guests keep their credit, and can come in only while the run is open to all."""
        parsed = _parse_codes(codes)
        return self._moderate(lambda _: BanGuests((), codes=parsed), dry_run=dry_run)

    def invite_guest(self, name: str, key: str, *, dry_run: bool = False) -> Outcome:
        """Approve one PC under a name. `ban_guests` spares it, and `ban(invite=name)` withdraws the approval.

        Args:
            name: A name that no other invite of this run has had, such as that of the PC's owner.
            key: The PC's code, or its node's key.
            dry_run: Only return what would happen.
        """
        _check_is_text(key)
        name = check_invite_name(name)

        def make_action(records: RecordSet) -> Action:
            codes = find_codes(key).codes or (derive_code(find_key(self._folder, records, key)),)
            return Approve((Approval(codes[0], name),))

        return self._moderate(make_action, dry_run=dry_run)

    @_naming_folder
    def create_link(self, name: str, *, pcs: int = 1, page: str | None = None) -> str:
        """Return a personal link to a public run, with which some PCs join without waiting for approval.

        This node counts them, so a PC's first start needs it to be running. `ban(invite=name)` withdraws the link,
        and the approvals of its PCs.

        Args:
            name: A name that no other link or invite of this run has had, such as that of its recipient.
            pcs: How many PCs it admits.
            page: The URL of the run's page. Without it, the link is a ticket for `join`, and no web address.
        """
        from spikemesh.run.admin import commands

        return commands.create_link(self._folder, self._model, name, pcs, page).ticket or ""

    @_naming_folder
    def set_closed(
        self, is_closed: bool, *, duration: str | None = None, guests: int | None = None, dry_run: bool = False
    ) -> Outcome:
        """Open a public run to everybody, or close it again to the keys that have neither credit nor an approval.

        One stranger can spoil an open run. `ban_guests(open_door=True)` bans all who have come in that way.

        Args:
            is_closed: False opens the run.
            duration: Open it only for this long, such as `"2h"`.
            guests: Open it only to this many new guests. With a `duration`, the default is 1,000.
            dry_run: Only return what would happen.
        """
        from spikemesh.run.admin import commands

        door = Door(is_open=not is_closed)
        if duration is not None or guests is not None:
            if is_closed:
                raise ValueError("a duration and a number of guests apply only to opening the run")
            until_s = None if duration is None else round(time.time() + parse_duration(duration))
            door = Door(is_open=True, max_guests=MAX_PCS if guests is None else guests, until_s=until_s)
            commands.require_own_aggregator(self._folder)
        for problem in find_settings_problems(Settings(door=door)):
            raise ValueError(problem)
        return self._moderate(lambda _: Steer(Settings(door=door)), dry_run=dry_run)

    def add_aggregator(self, key: str, *, dry_run: bool = False) -> Outcome:
        """Let a node of a public run combine guests' updates, so that the run continues while the admin is offline.

        Args:
            key: The node's key, which is `Run.statistics().id` on its machine. The first few hex digits suffice for a
                member that has published an update or has connected to this node.
            dry_run: Only return what would happen.
        """
        return self._add_sealer(AGGREGATOR, key, dry_run=dry_run)

    def remove_aggregator(
        self, key: str, *, restore: str | Path | None = None, force: bool = False, dry_run: bool = False
    ) -> Outcome:
        """Remove an aggregator of a public run for good. It stays a member if its invite is active.

        If this node has found a signed model that is not the sum of its updates, the run also returns to this node's
        newest restore point from before that model, or to the initial weights if there is none.

        Args:
            key: The first few hex digits of its key, from `members`.
            restore: Return to this restore point instead, as in `rollback`.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return what would happen.
        """
        return self._remove_sealer(AGGREGATOR, key, restore=restore, force=force, dry_run=dry_run)

    def add_sealer(self, key: str, *, dry_run: bool = False) -> Outcome:
        """Let a node of a private run seal updates, so that the run continues while the admin is offline.

        The arguments are those of `add_aggregator`.
        """
        return self._add_sealer(SEALER, key, dry_run=dry_run)

    def remove_sealer(
        self, key: str, *, restore: str | Path | None = None, force: bool = False, dry_run: bool = False
    ) -> Outcome:
        """Remove a sealer of a private run for good. The arguments and the effects are those of `remove_aggregator`."""
        return self._remove_sealer(SEALER, key, restore=restore, force=force, dry_run=dry_run)

    def _add_sealer(self, title: SealerTitle, key: str, *, dry_run: bool) -> Outcome:
        _check_is_text(key)
        self._check_title(title)
        return self._moderate(lambda records: AddSealer(find_key(self._folder, records, key)), dry_run=dry_run)

    def _remove_sealer(
        self, title: SealerTitle, key: str, *, restore: str | Path | None, force: bool, dry_run: bool
    ) -> Outcome:
        _check_is_text(key)
        self._check_title(title)

        def make_action(records: RecordSet) -> Action:
            return RemoveSealer(find_key(self._folder, records, key))

        return self._moderate(make_action, restore=restore, force=force, dry_run=dry_run)

    def _check_title(self, title: SealerTitle) -> None:
        """Refuse a command that is meant for the other kind of run."""
        genesis = self._folder.read_genesis()
        own = genesis.sealer_title
        if title != own:
            kind = "public" if genesis.is_public else "private"
            raise ModerationError(
                f"this run is {kind}, so it has {own.plural} instead.",
                hint=f"Use `{own.command}`, or in Python `add_{own.noun}` and `remove_{own.noun}`.",
            )

    def ban(
        self,
        key: str | None = None,
        *,
        invite: str | None = None,
        retract: bool = False,
        force: bool = False,
        dry_run: bool = False,
    ) -> Outcome:
        """Ban a key or an invite. Earlier updates stay in the model by default.

        Banning a key also revokes its invite, because the banned person still has the ticket. The other keys that have
        published under that invite stay members. Banning an aggregator or a sealer also removes it, as
        `remove_aggregator` describes.

        Args:
            key: The first few hex digits of a key from `members`.
            invite: The name of an invite. All keys that have used it lose their membership. The name of a guest's
                approval or of a personal link withdraws that.
            retract: Also remove the earlier updates of the banned keys. That includes each whole aggregate that they
                have signed or contributed to, and `Outcome.removed_guests` says whose work is in those.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return what would happen.
        """
        if key is None and invite is not None:
            return self._moderate(lambda _: BanInvite(invite, retract), force=force, dry_run=dry_run)
        if key is None or invite is not None:
            raise ValueError("expected either a key or the name of an invite")
        _check_is_text(key)

        def make_action(records: RecordSet) -> Action:
            return BanKey(find_key(self._folder, records, key), retract)

        return self._moderate(make_action, force=force, dry_run=dry_run)

    def lift_limit(self, key: str, *, undo: bool = False, dry_run: bool = False) -> Outcome:
        """Let a fast guest count for all its tokens, from the next round on.

        For its weight and for the budget, a guest otherwise counts for at most four times the median guest's tokens.
        `Member.is_above_limit` says who exceeds that. Nothing checks the tokens that a guest claims.

        Args:
            key: The first few hex digits of a key from `members`, or the guest's code.
            undo: Apply the limit again.
            dry_run: Only return what would happen.
        """
        from spikemesh.run.admin.guests import lift_limit

        _check_is_text(key)

        def make_action(records: RecordSet) -> Action:
            return lift_limit(records, find_key(self._folder, records, key), undo=undo)

        return self._moderate(make_action, dry_run=dry_run)

    def ban_guests(
        self,
        *,
        name: str | None = None,
        fewer_tokens: int | str | None = None,
        since: str | None = None,
        failed: bool = False,
        open_door: bool = False,
        retract: bool = False,
        force: bool = False,
        dry_run: bool = False,
    ) -> Outcome:
        """Ban all guests that meet every given condition, with one decision. `Outcome.banned_guests` lists them.

        This never bans a member, or a guest from `invite_guest`. Only `open_door` alone reaches guests without credit.

        Args:
            name: A pattern for the guest's name, such as `"bot-*"`. Letter case does not matter.
            fewer_tokens: The guest has credit for fewer tokens than this, such as `500_000` or `"2M"`.
            since: The guest got its first credit within this time before now, such as `"90m"` or `"2h"`.
            failed: The guest is no longer established, because of useless or harmful updates.
            open_door: The guest came in while the run was open, and you have not approved it since.
            retract: Also remove each round of aggregates that one of them has contributed to.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return what would happen.

        Raises:
            ValueError: If no condition is given.
        """
        conditions = GuestFilter(
            name=name,
            fewer_tokens=None if fewer_tokens is None else parse_tokens(fewer_tokens),
            since_s=None if since is None else time.time() - parse_duration(since),
            only_failed=failed,
            only_open_door=open_door,
        )
        if conditions == GuestFilter():
            raise ValueError("expected at least one condition that the guests must meet")

        def make_action(records: RecordSet) -> Action:
            return select_guests(records, conditions, retract=retract)

        return self._moderate(make_action, force=force, dry_run=dry_run)

    def retract(self, updates: Sequence[str], *, force: bool = False, dry_run: bool = False) -> Outcome:
        """Subtract updates from the model, exactly. Later updates stay, even if they were trained on top of these.

        An aggregate takes the other aggregates of its round with it.

        Args:
            updates: The ids of the updates, from `log`. The first few hex digits suffice.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return how much work would be lost, and the evaluation loss either way.
        """
        check_is_list(updates, "update ids")
        for update in updates if isinstance(updates, Sequence) else [updates]:
            _check_is_text(update)
            check_update_prefix(update)
        if not updates:
            raise ValueError("expected at least one update id")

        def make_action(records: RecordSet) -> Action:
            return Retract(tuple(find_update(records, update) for update in updates))

        return self._moderate(make_action, force=force, dry_run=dry_run)

    @_naming_folder
    def rollback(
        self,
        update: str | Path | None = None,
        *,
        to_tokens: int | str | None = None,
        force: bool = False,
        dry_run: bool = False,
    ) -> Outcome:
        """Return the run to its state before an update. Workers continue from there with a fresh optimizer state.

        Args:
            update: The id of the first update to remove, from `log`. The first few hex digits suffice. Or the path of
                a restore point, to return to exactly that model even if the deltas since then are gone. A file that a
                member has sent is validated and copied into the node's `restore-points` folder, also in a dry run.
            to_tokens: Instead of `update`, return to the last model with at most this many tokens. If the deltas since
                then are gone, that is the newest such restore point.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return how much work would be lost, and the evaluation loss either way.
        """
        if update is None and to_tokens is not None:
            update = find_rollback_target(self._folder, parse_tokens(to_tokens))
        elif update is None or to_tokens is not None:
            raise ValueError("expected either an update or a number of tokens")
        if not isinstance(update, Path):
            _check_is_text(update)
        if isinstance(update, Path) or update.endswith(".zip"):
            return self._moderate(lambda _: None, restore=update, force=force, dry_run=dry_run)
        check_update_prefix(update)
        return self._moderate(lambda records: Rollback(find_update(records, update)), force=force, dry_run=dry_run)

    @_naming_folder
    def sync(self) -> Outcome:
        """Exchange updates with the peers and buckets once. On an aggregator or a sealer, also seal."""
        from spikemesh.run.admin import commands

        return commands.sync(self._folder, self._model)

    @_naming_folder
    def _moderate(
        self,
        make_action: Callable[[RecordSet], Action | None],
        *,
        restore: str | Path | None = None,
        force: bool = False,
        dataset_notices: tuple[Notice, ...] = (),
        dry_run: bool,
    ) -> Outcome:
        from spikemesh.run.admin import commands

        def confirm(preview: Outcome) -> bool:
            return self._confirm(replace(preview, dataset_notices=dataset_notices)) and not dry_run

        outcome = commands.moderate(self._folder, self._model, make_action, confirm, restore=restore, force=force)
        return replace(outcome, dataset_notices=dataset_notices)

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        if self._node is not None:
            self.leave()


def _parse_codes(codes: str | Sequence[str]) -> tuple[bytes, ...]:
    found = find_codes(codes if isinstance(codes, str) else ", ".join(codes))
    if not found.codes:
        problem = f"the code {found.mistyped[0]} is mistyped" if found.mistyped else "found no code"
        raise ValueError(f"{problem}. A waiting PC shows its code, which has four groups of four letters and digits")
    return found.codes


def _check_is_text(value: object) -> None:
    if not isinstance(value, str):
        raise ValueError(f"expected hex digits, such as `LogEntry.id` or `Member.key`, got a {type(value).__name__}")
