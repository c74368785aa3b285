"""The requests with which the page pauses a node, changes its limits, approves guests and asks its model for text.

The first two only write `pause.json` and `config.toml`, as the commands `pause` and `config` do. They therefore work
from any process, and also while the node is stopped. An error is answered with a sentence for the user.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Annotated, Any

import msgspec
from starlette.requests import Request
from starlette.responses import JSONResponse, PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from spikemesh.errors import SpikemeshError
from spikemesh.models.answering import answer_prompts
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.config.limits import LIMITS, select_limits
from spikemesh.run.config.node_config import check_option
from spikemesh.run.folder import RunFolder
from spikemesh.run.handle import Run
from spikemesh.run.pause import Pause
from spikemesh.ui.dashboard.access import refuse_control
from spikemesh.ui.display.formatting import sanitize_text

MAX_BODY_BYTES = 16_000
MAX_THREAD_BYTES = 8_000_000
MAX_PROMPT_CHARS = 500
ANSWER_BYTES = 400


class PauseRequest(msgspec.Struct, frozen=True):
    is_paused: bool


class PromptRequest(msgspec.Struct, frozen=True):
    prompt: Annotated[str, msgspec.Meta(max_length=MAX_PROMPT_CHARS)]


class ApplicationsRequest(msgspec.Struct, frozen=True):
    text: str | None


class ApprovalRequest(msgspec.Struct, frozen=True):
    codes: list[str]


def list_control_routes(folder: Path) -> list[Route]:
    """Return the routes of the controls. Each takes a JSON object by POST."""
    run = RunFolder(folder)
    answering = contextlib.ExitStack()  # It holds the latest answer.

    async def check_secret(request: Request) -> Response:
        return refuse_control(request, folder) or Response(status_code=204)

    def set_pause(body: bytes) -> Response:
        request = msgspec.json.decode(body, type=PauseRequest)
        run.write_pause(Pause(since_s=time.time()) if request.is_paused else None)
        return Response(status_code=204)

    def set_limits(body: bytes) -> Response:
        """Save limits as they were typed, and answer with all limits as they were read."""
        typed = msgspec.json.decode(body, type=dict[str, Any])
        if not typed.keys() <= set(LIMITS):  # Other options name paths and addresses.
            raise ValueError(f"expected only {', '.join(LIMITS)}")
        config = run.read_config().with_options({name: check_option(name, value) for name, value in typed.items()})
        run.write_config(config)
        return JSONResponse(select_limits(config))

    def list_applications(body: bytes) -> Response:
        request = msgspec.json.decode(body, type=ApplicationsRequest)
        applications = Run(run, LANGUAGE_MODEL).applications(request.text)
        return Response(msgspec.json.encode(applications), media_type="application/json")

    def approve(body: bytes) -> Response:
        request = msgspec.json.decode(body, type=ApprovalRequest)
        outcome = Run(run, LANGUAGE_MODEL).approve(request.codes)
        return JSONResponse({"num_approved": len(outcome.approved_codes)})

    def answer(body: bytes) -> Response:
        request = msgspec.json.decode(body, type=PromptRequest)
        return StreamingResponse(stream_answer(request.prompt), media_type="application/x-ndjson")

    async def stream_answer(prompt: str) -> AsyncIterator[bytes]:
        """Yield lines of JSON that have either a "text" or an "error". Leaving or asking again ends the writing."""
        answering.close()
        try:
            with answer_prompts(folder, [prompt], num_bytes=ANSWER_BYTES, seed=time.time_ns()) as answers:
                answering.callback(answers.close)
                while (piece := await asyncio.to_thread(next, answers, None)) is not None:
                    yield msgspec.json.encode({"text": sanitize_text(piece.text)}) + b"\n"
        except SpikemeshError as error:
            yield msgspec.json.encode({"error": _to_sentence(error)}) + b"\n"

    controls = {"/pause": set_pause, "/limits": set_limits, "/prompt": answer}
    routes = [Route(path, _guard(run, control), methods=["POST"]) for path, control in controls.items()]
    for path, control in {"/applications": list_applications, "/approve": approve}.items():
        routes.append(Route(path, _guard(run, control, is_command=True), methods=["POST"]))
    return [*routes, Route("/unlock", check_secret, methods=["POST"])]


def _guard(
    run: RunFolder, control: Callable[[bytes], Response], *, is_command: bool = False
) -> Callable[[Request], Awaitable[Response]]:
    """Check who asks, and answer errors. An admin's command may get a long text, and waits for the node."""

    async def respond(request: Request) -> Response:
        if refusal := refuse_control(request, run.path):
            return refusal
        body = b""
        async for part in request.stream():
            body += part
            if len(body) > (MAX_THREAD_BYTES if is_command else MAX_BODY_BYTES):
                return PlainTextResponse("The request is too large.", 413)
        try:
            # A new node refuses a folder that has other files, and deletes its folder if it cannot join.
            if not run.has_genesis and run.read_origin() is None:
                return PlainTextResponse("spikemesh is still starting. Try again in a moment.", 409)
            return await asyncio.to_thread(control, body) if is_command else control(body)
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            return PlainTextResponse(_to_sentence(error), 400)
        except SpikemeshError as error:
            return PlainTextResponse(_to_sentence(error), 409)

    return respond


def _to_sentence(error: Exception) -> str:
    text = sanitize_text(str(error))
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."
