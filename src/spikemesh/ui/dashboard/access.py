"""Decide who may read the dashboard, and who may use its controls. docs/concepts/security.md has the attacks.

Reading needs a loopback address, or else the server's token. The controls also need the user's *secret*. It is in a
file that only the user can read, and reaches their browser in the fragment of a link.
"""

from __future__ import annotations

import contextlib
import hmac
import ipaddress
import secrets
from pathlib import Path
from urllib.parse import urlsplit

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.browser import is_other_users_connection
from spikemesh.utils.system.files import read_file
from spikemesh.utils.system.folders import get_config_folder
from spikemesh.utils.units import quote_path

SECRET_HEADER = "x-spikemesh-secret"
SECRET_BYTES = 24
MIN_SECRET_CHARS = 32


def is_loopback(host: str) -> bool:
    with contextlib.suppress(ValueError):
        return host == "localhost" or ipaddress.ip_address(host.strip("[]")).is_loopback
    return False


def get_secret_path() -> Path:
    """The secret lasts, so that a bookmark still works tomorrow. It is not in a node's folder, which users copy."""
    return get_config_folder() / "dashboard-secret"


def make_control_link(url: str) -> str:
    """Return the link to the dashboard at `url` that unlocks its controls. Show it only to the user.

    Raises:
        StoreError: If the user has no secret yet, and none can be saved.
    """
    if _read_secret() is None:
        path = get_secret_path()
        with os_errors("creating", path.parent):
            path.parent.mkdir(parents=True, exist_ok=True)
        write_file_atomic(path, secrets.token_urlsafe(SECRET_BYTES).encode(), private=True)
    return f"{url}#{_read_secret()}"


def _read_secret() -> str | None:
    with contextlib.suppress(OSError, UnicodeDecodeError):
        secret = read_file(get_secret_path()).decode("ascii").strip()
        if len(secret) >= MIN_SECRET_CHARS:  # An empty file must not make an empty secret valid.
            return secret
    return None


def refuse_reading(request: Request, token: str | None) -> Response | None:
    """Return the error response for a request without the token, or None if the request is allowed.

    If there is no token, the request must be addressed to a loopback name. Otherwise any website could read the
    dashboard by pointing its own domain at 127.0.0.1 (DNS rebinding).
    """
    if token is None:
        with contextlib.suppress(ValueError):
            if is_loopback(urlsplit(f"//{request.headers.get('host', '')}").hostname or ""):
                return None
        return PlainTextResponse("Without a token, this dashboard is available only as localhost.\n", 403)
    given = request.query_params.get("token") or request.headers.get("authorization", "").removeprefix("Bearer ")
    if hmac.compare_digest(given.encode(), token.encode()):
        return None
    return PlainTextResponse(
        "The token is missing or wrong. Add ?token=TOKEN to the address.\n", 401, {"www-authenticate": "Bearer"}
    )


def refuse_control(request: Request, folder: Path) -> Response | None:
    """Return the error response for a request that may read but must change nothing, or None if it is the user's."""
    own_origin = f"http://{request.headers.get('host')}"
    if request.headers.get("origin", own_origin) != own_origin:
        return PlainTextResponse("Other web pages cannot use these controls.", 403)

    path = quote_path(folder)
    secret = _read_secret()
    given = request.headers.get(SECRET_HEADER, "")
    if secret is None or not hmac.compare_digest(given.encode(), secret.encode()):
        return PlainTextResponse(f"The controls are locked. To unlock them, run `spikemesh dashboard {path}`.", 403)

    # On Linux, the secret is no proof: every user can read the link in the browser's command line.
    if is_other_users_connection(request.scope["client"], request.scope["server"]):
        return PlainTextResponse(
            f"Only the user who has started this dashboard can use its controls. `spikemesh pause {path}` and "
            f"`spikemesh config {path}` do the same in a terminal.",
            403,
        )
    return None
