"""Ask a new volunteer for a display name. There is no default, because a login or host name can identify a person."""

from __future__ import annotations

from spikemesh.swarm.codec.records import MAX_ENTRY_NAME_BYTES


def ask_for_name() -> str:
    """Return a name that fits into the credits of a pool, or an empty string if the user gives none."""
    print("Choose the name under which your work is credited. It is public, and may be published.")
    while True:
        try:
            name = input("Name (or press Enter for none): ").strip()
        except EOFError:
            print()
            return ""
        except UnicodeDecodeError:
            print("This terminal's encoding is not the system's. Use only ASCII letters.")
            continue
        if name.isprintable() and len(name.encode()) <= MAX_ENTRY_NAME_BYTES:
            return name
        print(f"Use at most {MAX_ENTRY_NAME_BYTES} printable characters, or fewer if they are not ASCII.")
