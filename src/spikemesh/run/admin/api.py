"""The methods of `spikemesh.Run` for inspecting and moderating a run.

`commands` and `keys` are imported on first use, because reading a run must work without the `node` extra.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.run.admin.history import LogEntry, Members, read_log, read_members
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_functions import ModelFunctions

if TYPE_CHECKING:
    from spikemesh.run.admin.outcome import Outcome


class Moderation:
    """The part of `Run` that deals with members and updates.

    All methods work whether or not the node is running, in this process or another. Those that change the run need its
    admin key. They raise `ModerationError`, and change nothing, if the key is missing or the change is impossible.

    Unlike the command line, they never ask for confirmation. Call one with `dry_run` first, and check what it discards
    and `Outcome.may_be_outdated`. Afterward, check `Outcome.is_delivered`.
    """

    _folder: RunFolder
    _model: ModelFunctions

    @property
    def admin_key_path(self) -> Path:
        """Where this machine looks for the run's admin key. `SPIKEMESH_ADMIN_KEYS` overrides the folder."""
        from spikemesh.run.keys import get_admin_key_path

        return get_admin_key_path(self._folder.read_genesis().admin)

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

    def members(self) -> Members:
        """Return who contributes what, and the names of the run's invites."""
        return read_members(self._folder)

    def log(self, limit: int | None = None, *, measure: bool = False) -> list[LogEntry]:
        """Return the run's updates, oldest first, including those that were retracted or rolled back.

        Args:
            limit: Return only this many of the newest updates.
            measure: Measure how each of them changed the held-out loss, instead of trusting its worker. This takes one
                evaluation per update, and reaches back as far as this node still has the deltas.

        Raises:
            DataError: If `measure` is set and the node's dataset cannot be read.
        """
        return read_log(self._folder, self._model, limit=limit, measure=measure)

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

    def add_sealer(self, key: str, *, dry_run: bool = False) -> Outcome:
        """Let a node seal updates and validate guests, so that the run continues while the admin is offline.

        Args:
            key: The node's key, which is `Run.statistics().id` on its machine. The first few hex digits suffice for a
                member that has published an update or has connected to this node.
            dry_run: Only return what would happen.
        """
        from spikemesh.run.admin import commands

        return commands.add_sealer(self._folder, self._model, key, lambda _: not dry_run)

    def remove_sealer(
        self, key: str, *, restore: str | Path | None = None, force: bool = False, dry_run: bool = False
    ) -> Outcome:
        """Remove a sealer for good. It stays a member if its invite is active.

        If this node has found a wrong sum, the run also returns to this node's newest restore point from before it,
        or to the initial weights if there is none.

        Args:
            key: The first few hex digits of a sealer's key, from `members`.
            restore: Return to this restore point instead, as in `rollback`.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return what would happen.
        """
        from spikemesh.run.admin import commands

        return commands.remove_sealer(
            self._folder, self._model, key, lambda _: not dry_run, restore=restore, force=force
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
        published under that invite stay members. Banning a sealer also does what `remove_sealer` does.

        Args:
            key: The first few hex digits of a key from `members`.
            invite: The name of an invite. All keys that have used it lose their membership.
            retract: Also remove the earlier updates of the banned keys.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return what would happen.
        """
        from spikemesh.run.admin import commands

        return commands.ban(
            self._folder, self._model, key, invite, retract=retract, confirm=lambda _: not dry_run, force=force
        )

    def retract(self, updates: Sequence[str], *, force: bool = False, dry_run: bool = False) -> Outcome:
        """Subtract updates from the model, exactly. Later updates stay, even if they were trained on top of these.

        Args:
            updates: The ids of the updates, from `log`. The first few hex digits suffice.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return how much work would be lost, and the held-out loss either way.
        """
        from spikemesh.run.admin import commands

        return commands.retract(self._folder, self._model, updates, lambda _: not dry_run, force=force)

    def rollback(self, update: str | Path, *, force: bool = False, dry_run: bool = False) -> Outcome:
        """Return the run to its state before an update. Workers continue from there with a fresh optimizer state.

        Args:
            update: The id of the first update to remove, from `log`. The first few hex digits suffice. Or the path of
                a restore point, to return to exactly that model even if the deltas since then are gone. A file that a
                member has sent is validated and copied into the node's `restore-points` folder, also in a dry run.
            force: Continue although this node lacks the result of a command that was given on another machine.
            dry_run: Only return how much work would be lost, and the held-out loss either way.
        """
        from spikemesh.run.admin import commands

        return commands.rollback(self._folder, self._model, update, lambda _: not dry_run, force=force)

    def sync(self) -> Outcome:
        """Exchange updates with the peers and buckets once. On a sealer, also validate guests and seal."""
        from spikemesh.run.admin import commands

        return commands.sync(self._folder, self._model)
