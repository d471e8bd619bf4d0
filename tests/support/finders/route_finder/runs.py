"""Plays a case straight to the task and through a real HAProxy, and compares the two."""

import asyncio
import base64
import contextlib
import functools
import itertools
import re
import subprocess
import tempfile
from pathlib import Path

from h2.exceptions import H2Error
from msgspec.structs import replace

from common.asyncio_tasks import run_in_thread_shielded
from common.model.secret import Secret, SecretSpec
from common.model.service import Service
from lab.routes import certificate
from manager.routes import proxy_service
from tests.integration.routes.local_tasks import task_at
from tests.support import build
from tests.support.finders.route_finder import traffic
from tests.support.finders.route_finder.case import FORMS, Case, labels
from tests.support.finders.route_finder.ends import Finding, Scope, Task, Visitor
from tests.support.finders.route_finder.traffic import Midway, Play
from tests.support.local_proxy import LocalProxy, routed
from tests.support.ports import free_port

STALL_S = 30
_TLS = Secret(id="tls", spec=SecretSpec(name="tls", data=certificate("*.a.test", "a.test")))
_LOGIN = Secret(id="login", spec=SecretSpec(name="login", data=b"user:password"))
_TRUSTING = replace(proxy_service.SPEC, labels={"shoal.route.trusted": "127.0.0.1"})
_ADDRESSES = ["127.0.0.1", "127.0.0.2"]  # of the task, and of the one that it replaces
# The limits of HAProxy that docs/reference/routes.md names
_WIDENS_WINDOW = (3, 1)
_COMPRESSES_STREAMS = (2, 8, 1)


@functools.cache
def version(program: Path) -> tuple[int, ...]:
    text = subprocess.run([program, "-v"], capture_output=True, check=True, text=True).stdout
    return tuple(map(int, re.findall(r"version (\d+)\.(\d+)\.?(\d+)?", text)[0]))


def _configure(proxy: LocalProxy, case: Case, port: int) -> None:
    web = routed("web", labels(case, port))
    if case.updating:
        proxy.serving["web"] = [task_at(_ADDRESSES[0], web), task_at(_ADDRESSES[1], web, "old")]
    # With these, the route under test needs no reload.
    first = routed("first", {"": f"first.test:{port}", "compress": "on", "log": "on"})
    others = [first] * (case.scope != "service" or bool({"compress", "log"} & set(case.options)))
    others += [Service(id="proxy", spec=_TRUSTING)] * case.trusts
    proxy.put(build.cluster(), _TLS, _LOGIN, *others, *[web] * (case.load == "files"))
    proxy.put(web)
    assert proxy.loads == 1


def _fields(case: Case, *, is_direct: bool) -> dict[str, str]:
    """Return what each request has. A direct one has what the options should make of that."""
    form = FORMS[case.form]
    prefix = "" if is_direct and "strip" in case.options else form.path
    is_secure = case.task_has_tls if is_direct else case.secure
    fields = {
        ":scheme": "https" if is_secure else "http",
        ":authority": form.asked,
        ":path": f"{prefix}/a%20b/c{'.json' * case.updating}?d=e",
        "accept-encoding": "gzip, br",
    }
    if "password" in case.options and not is_direct:
        fields["authorization"] = f"Basic {base64.b64encode(_LOGIN.spec.data).decode()}"
    return fields


async def _play(play: Play, reload: Midway) -> None:
    first, *others = (traffic.KINDS[kind] for kind in play.case.traffic)

    async def midway() -> None:
        if play.case.load == "reload-midway":
            await reload()
        for kind in others:
            await kind(play, traffic.nothing)

    try:
        await traffic.page(play, traffic.nothing)  # leaves an idle connection
        if play.case.load == "reload-while-idle":
            await reload()
        await first(play, midway)
    except (Finding, OSError, EOFError, H2Error) as error:
        play.notes.append(f"{type(error).__name__}: {error}")
        raise Finding("\n".join(play.notes[-3:])) from error


def _compare(direct: Play, through: Play, program: Path) -> None:
    for expected, got in itertools.zip_longest(direct.notes, through.notes):
        if expected != got:
            raise Finding(f"straight to the task: {expected}\nthrough the route:    {got}")
    compresses_streams = version(program) >= _COMPRESSES_STREAMS
    for has_length, is_compressed in through.encodings:
        if is_compressed != (
            "compress" in direct.case.options and (has_length or compresses_streams)
        ):
            what = "a page" if has_length else "a stream"
            raise Finding(f"{what} is {'' if is_compressed else 'not '}compressed")


def _require_valid_config(log: Path) -> None:
    text = log.read_text() if log.exists() else ""
    if found := re.search(r".*config : parsing .*", text):
        raise Finding(f"HAProxy complains: {found[0]}")


async def _run(case: Case, program: Path, directory: Path, stall_s: float) -> None:
    port, pem = free_port(), directory / "pem"
    proxy = LocalProxy(directory, program, logs_stderr=True)
    pem.write_bytes(_TLS.spec.data)
    with contextlib.ExitStack() as processes, Scope() as scope:
        processes.callback(_require_valid_config, proxy.log)
        processes.callback(proxy.stop)
        await run_in_thread_shielded(_configure, proxy, case, port)
        task = Task(scope, case)
        await task.listen(_ADDRESSES, port, pem)

        fields = _fields(case, is_direct=True)
        visitor = Visitor(scope, task, port, fields, http2=case.task_has_http2)
        direct = Play(case=case, visitor=visitor, stall_s=STALL_S)
        try:
            await _play(direct, traffic.nothing)
        except Finding as finding:
            raise AssertionError(f"the traffic fails even without a route: {finding}") from finding

        async def reload() -> None:
            await run_in_thread_shielded(processes.enter_context, proxy.old_process())

        fields = _fields(case, is_direct=False)
        visitor = Visitor(scope, task, proxy.ports[case.secure], fields, http2=case.http2)
        through = Play(case=case, visitor=visitor, stall_s=stall_s)
        if case.http2:  # the window, and what the buffers on the way need to begin moving
            through.backlog_bytes = (10 if version(program) >= _WIDENS_WINDOW else 1) << 20
        await _play(through, reload)
        _compare(direct, through, program)


def run(case: Case, program: Path, stall_s: float = STALL_S) -> None:
    """Raises Finding. What has not arrived after `stall_s` counts as held back."""
    with tempfile.TemporaryDirectory() as directory:  # a socket's path must be short
        asyncio.run(_run(case, program, Path(directory), stall_s))
