"""The command line. One file per verb, which parses and prints; what it does is composed in `run`.

Only the verb that is asked for is loaded, and no verb loads torch before it needs it: help answers at once.

arguments  what every argument has to be        streams  standard output that is full, closed or knows few letters
options    options that several verbs take      exits    exit codes
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import os
import sys
from importlib import import_module
from typing import Annotated

import typer

from spikemesh import __version__
from spikemesh.cli.arguments import Verb
from spikemesh.cli.exit_codes import EXIT_CODES_HELP, exit_code
from spikemesh.cli.render.text import shown
from spikemesh.cli.streams import prepare_streams, system_error
from spikemesh.errors import first_error

VERBS = (
    "demo",
    "init",
    "join",
    "pause",
    "resume",
    "status",
    "config",
    "ticket",
    "doctor",
    "identity",
    "service",
    "generate",
    "watch",
    "export",
    "merge",
    "unmerge",
    "verify",
    "inspect",
    "simulate",
)
"""In the order of the help. Each is a function of that name in the module of that name."""

PLAIN_VERBS = ("generate", "watch", "export", "merge", "unmerge", "verify", "inspect", "simulate")
"""These multiply no matrices. NumPy's BLAS would start threads for it, which spin where other work is to be done."""


def build_app(verb: str | None = None) -> typer.Typer:
    """The command line with one verb loaded, or, without a known one, with all of them."""
    app = typer.Typer(
        name="spikemesh",
        help="Train one large sparse spiking language model together, without a cluster or a server.",
        epilog=EXIT_CODES_HELP,
        no_args_is_help=True,
        add_completion=False,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # plain help: a quarter of the time, and a pipe can take it
    )
    app.callback()(_whole)
    for name in (verb,) if verb in VERBS else VERBS:
        app.command(cls=Verb)(getattr(import_module(f"spikemesh.cli.commands.{name}"), name))
    return app


def _print_version(asked: bool) -> None:
    if asked:
        print(f"spikemesh {__version__}")
        raise typer.Exit


def _whole(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print it.")
    ] = False,
) -> None:
    """What comes before the verb. It also keeps one verb alone a verb; typer would make it the whole command line."""


def main() -> None:
    """Run one command; every expected failure ends in one sentence on stderr and an exit code of the table."""
    prepare_streams()
    atexit.register(gc.freeze)  # a last search for garbage takes half a second where torch is loaded
    verb = sys.argv[1] if len(sys.argv) > 1 else None
    if verb in PLAIN_VERBS:
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        try:
            _check_environment()
            build_app(verb)()
        finally:
            sys.stdout.flush()  # while an error can still be told
    except (Exception, ExceptionGroup, KeyboardInterrupt) as error:  # the top of the CLI
        known = first_error(error) or system_error(error)
        if known is None:
            raise
        if str(known):
            text = "\n".join(map(shown, str(known).split("\n")))  # it may quote a file from outside
            with contextlib.suppress(OSError):  # stderr may be as full as stdout; the exit code is left
                print(f"spikemesh: {text}", file=sys.stderr)
        sys.exit(exit_code(known))


def _check_environment() -> None:
    """What our own variables say is an argument too."""
    if os.environ.get("SPIKEMESH_KERNELS"):
        try:
            import_module("spikemesh.kernels")
        except ValueError as error:
            print(f"spikemesh: {shown(str(error))}", file=sys.stderr)
            sys.exit(exit_code(error))
