"""The `spikemesh` command line.

Each subcommand has one module in `commands/`, which parses arguments and prints results. The work itself is done by
other subpackages, such as `run` and `checkpoint`. To keep startup fast, only the requested subcommand is imported, and
no subcommand imports torch until it needs it.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import os
import sys
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from spikemesh import __version__
from spikemesh.errors import first_expected_error
from spikemesh.ui.cli.arguments import Subcommand
from spikemesh.ui.cli.exit_codes import EXIT_CODES_HELP, get_exit_code
from spikemesh.ui.cli.render.text import escape_lines, escape_name
from spikemesh.ui.cli.streams import prepare_streams, translate_os_error

SECTIONS = {
    "Train alone": ("train",),
    "Train together": ("demo", "plan", "init", "join", "ticket", "site", "admin"),
    "Manage a node": ("status", "dashboard", "pause", "resume", "stop", "config", "recover"),
    "Use a model": ("generate", "eval", "export"),
    "Merge checkpoints": ("merge", "verify", "inspect"),
    "Diagnose": ("doctor",),
}
"""The subcommands under each heading of `--help`. For example, `join` is the function `join` in `commands/join.py`."""

SUBCOMMANDS = tuple(name for names in SECTIONS.values() for name in names)

COMPILED_MODULES = (
    *("spikemesh.kernels._native", "numpy", "blake3", "xxhash", "msgspec", "psutil", "safetensors", "ssl"),
    *("iroh", "cryptography.hazmat.primitives.asymmetric.ed25519", "pyarrow.parquet", "tokenizers"),
)

NO_BLAS_SUBCOMMANDS = (*SECTIONS["Use a model"], *SECTIONS["Merge checkpoints"])
"""Subcommands that do not use NumPy's matrix multiplication library (BLAS).

`main` limits BLAS to one thread for these subcommands, because idle BLAS threads spin and waste CPU time.
"""


class SectionedGroup(TyperGroup):
    """The top-level command. Its help lists the subcommands under the headings of `SECTIONS`."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, SUBCOMMANDS))
        for heading, names in SECTIONS.items():
            rows = [(name.ljust(width), self.commands[name].get_short_help_str(limit=200)) for name in names]
            with formatter.section(heading):
                formatter.write_dl(rows)


def build_app(subcommand: str | None = None) -> typer.Typer:
    """Build the Typer app with only `subcommand` loaded, or with all subcommands if it is None or unknown."""
    app = typer.Typer(
        name="spikemesh",
        cls=SectionedGroup,
        help="Train a sparse spiking language model together, peer to peer, without a cluster or a server.\n\n"
        "Start with `spikemesh demo`. To train with others, use `init` to create a run, which is a shared training "
        "job. Each participant, or volunteer, then uses `join` to start a node: a process that trains the model and "
        "keeps its state in a folder.\n\n"
        "Run `spikemesh COMMAND --help` for the options of a command.",
        epilog=EXIT_CODES_HELP,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,  # Plain help prints four times as fast and can be piped.
    )
    app.callback()(_global_options)
    names = (subcommand,) if subcommand in SUBCOMMANDS else SUBCOMMANDS
    for name in names:
        module = import_module(f"spikemesh.ui.cli.commands.{name}")
        command = getattr(module, name)
        if isinstance(command, typer.Typer):  # It has subcommands of its own.
            app.add_typer(command, name=name)
        else:
            app.command(cls=Subcommand)(command)
    return app


def _print_version(ctx: typer.Context, requested: bool) -> None:
    if requested and not ctx.resilient_parsing:
        print(f"spikemesh {__version__}")
        raise typer.Exit


def _check_installation(requested: bool) -> None:
    """Load the compiled modules, any of which Windows may block. The installer checks torch by itself."""
    if requested:
        for name in COMPILED_MODULES:
            import_module(name)
        raise typer.Exit


def _global_options(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit.")
    ] = False,
    check_installation: Annotated[
        bool, typer.Option("--check-installation", callback=_check_installation, is_eager=True, hidden=True)
    ] = False,
) -> None:
    """Declare the options that come before the subcommand.

    This callback has a second purpose. Typer treats an app with one subcommand and no callback as a plain program, so
    it would reject the word `join` in `spikemesh join` when only that subcommand is loaded.
    """


def main() -> None:
    """Run the command line. If an expected error occurs, print its message to stderr and exit with its exit code."""
    prepare_streams()
    atexit.register(gc.freeze)  # Skip the garbage collection at exit, which takes 0.5 s once torch is loaded.
    subcommand = _find_subcommand()
    if subcommand in NO_BLAS_SUBCOMMANDS:
        os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        try:
            _check_environment()
            # Click would also expand wildcards and variables in a prompt or in a tensor's name. See `Subcommand`.
            build_app(subcommand)(windows_expand_args=False)
        finally:
            sys.stdout.flush()  # Flush here so that a write error is reported below.
    except (Exception, ExceptionGroup, KeyboardInterrupt) as error:
        expected = first_expected_error(error) or translate_os_error(error)
        if expected is None:
            raise
        message = str(expected)
        if message:
            # Escape control characters, because the message may quote untrusted files.
            text = escape_lines(message)
            with contextlib.suppress(OSError):  # If stderr cannot be written, the exit code still reports the error.
                print(f"spikemesh: {text}", file=sys.stderr)
        sys.exit(get_exit_code(expected))


def _find_subcommand() -> str | None:
    """Return the first argument, from the command line or from the line that a shell asks to complete."""
    words = sys.argv
    instruction = os.environ.get("_SPIKEMESH_COMPLETE")
    if instruction:
        variable = "COMP_WORDS" if instruction == "complete_bash" else "_TYPER_COMPLETE_ARGS"
        words = os.environ.get(variable, "").split()
    return words[1] if len(words) > 1 else None


def _check_environment() -> None:
    """Exit with a usage error if the `SPIKEMESH_KERNELS` environment variable is invalid."""
    if os.environ.get("SPIKEMESH_KERNELS"):
        try:
            import_module("spikemesh.kernels.dispatch")
        except ValueError as error:
            print(f"spikemesh: {escape_name(str(error))}", file=sys.stderr)
            sys.exit(get_exit_code(error))
