"""Ask a new volunteer for a display name. There is no default, because a login or host name can identify a person."""

from __future__ import annotations

from spikemesh.run.admin.credits import MAX_NAME_CHARS, clean_name, is_name_altered
from spikemesh.swarm.codec.records import MAX_ENTRY_NAME_BYTES
from spikemesh.utils.system.terminal import wait_for_answer

TIMEOUT_S = 120.0
"""Nobody may be watching the terminal, as after `tmux new -d` or `docker run -dit`."""


def ask_for_name() -> str:
    """Return a name that fits into the credits of an aggregate, or an empty string if the user gives none."""
    print("Choose the name under which your work is credited. It is public, and may be published.")
    last_name = ""
    while True:
        print("Name (or press Enter for none): ", end="", flush=True)
        if not wait_for_answer(TIMEOUT_S):
            print("\nContinuing without a name. To choose one, start the node with --name.")
            return ""
        try:
            name = input().strip()
        except EOFError:
            print()
            return ""
        except UnicodeDecodeError:
            print("This terminal's encoding is not the system's. Use only ASCII letters.")
            continue
        if not name.isprintable() or len(name.encode()) > MAX_ENTRY_NAME_BYTES:
            print(f"Use at most {MAX_ENTRY_NAME_BYTES} printable characters, or fewer if they are not ASCII.")
        elif is_name_altered(name) and name != last_name:
            print(f"Lists keep only {MAX_NAME_CHARS} letters, digits and hyphens, and would show {clean_name(name)!r}.")
            print("Choose another name, or type the same one again.")
            last_name = name
        else:
            return name
