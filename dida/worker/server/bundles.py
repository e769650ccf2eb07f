"""The deployed code on a worker: each version is downloaded on first use, verified, and unpacked beside the others."""

from __future__ import annotations

import os
from base64 import b64decode
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from tempfile import mkdtemp
from typing import Any, TypeVar

from attrs import Factory, define
from msgspec import to_builtins
from msgspec.structs import replace
from twisted.internet.defer import DeferredLock
from twisted.internet.task import deferLater
from twisted.logger import Logger

from dida.addresses import Address
from dida.chains.messages import HOP_TIMEOUT
from dida.errors import BadRequest, DidaError, Forbidden, Unavailable
from dida.protocols import tls
from dida.protocols.clock import time_of_day
from dida.protocols.link_pool import ConnectionPool
from dida.protocols.shortage import Lacking
from dida.wire.bundles import unpack, version_of
from dida.wire.deployments import MAX_PARTS, Download, Inspect
from dida.wire.messages import Ok, expect_ok
from dida.worker import loaded
from dida.worker.code.loading import OperatorFolder
from dida.worker.code.temporary import own_folder, remove
from dida.worker.code.unpacked import write_files
from dida.worker.runtime.execution import CodeLacking, Operators
from dida.worker.runtime.inspection import inspect_folder
from dida.worker.runtime.threads import Threads, TimedOut

MAX_IDLE = 5
"""The most versions that are kept beside the current one while no step uses them."""
IDLE_TIMEOUT = 30.0
"""Seconds after which such a version is removed and its resources are closed."""
DOWNLOAD_TIMEOUT = 20.0
"""Seconds for which a download is retried, which covers a failover."""
AGAIN = 0.25

_log = Logger()
T = TypeVar("T")


@define
class _Version:
    folder: OperatorFolder | None = None
    lock: DeferredLock = Factory(DeferredLock)
    users: int = 0
    used: float = 0.0


class Bundles:
    """`schedulers` are those of the worker's options; `leader` returns the leader's URL, or an empty string."""

    def __init__(
        self,
        reactor: Any,
        pool: ConnectionPool,
        operators: Operators,
        schedulers: Iterable[Address],
        leader: Callable[[], str],
    ) -> None:
        self._reactor = reactor
        self._pool = pool
        self._operators = operators
        self._hosts = {"localhost", *(each.host for each in schedulers)}
        self._leader = leader
        self._threads = Threads(reactor, 4)
        self._versions: dict[str, _Version] = {}
        self._current = ""
        self._edit = (time_of_day(), "")
        """The time of the last shadowed edit, and its warning."""

    def stop(self) -> None:
        """Let idle threads end."""
        self._threads.stop()

    @asynccontextmanager
    async def folder(self, code: str, url: str = "") -> AsyncIterator[OperatorFolder]:
        """Yield the folder of a version, from the leader or the scheduler at `url` if need be. Raises CodeLacking."""
        version = self._versions.get(code) or self._versions.setdefault(code, _Version())
        version.users += 1
        try:
            yield version.folder or await self._install(code, version, url)
        finally:
            version.users -= 1
            version.used = self._reactor.seconds()

    async def _install(self, code: str, version: _Version, url: str) -> OperatorFolder:
        ends = self._reactor.seconds() + DOWNLOAD_TIMEOUT
        await version.lock.acquire()
        try:
            if version.folder is None:
                bundle = await self._fetch(code, url, ends)
                version.folder = await self._in_thread(lambda: _written(code, bundle), DOWNLOAD_TIMEOUT)
                self.tidy()
            return version.folder
        except DidaError as problem:
            raise CodeLacking(code, problem) from None
        finally:
            self._reactor.callLater(0, version.lock.release)  # or a long line of waiting steps would recurse

    async def _fetch(self, code: str, url: str, ends: float) -> bytes:
        why = "it takes too long"
        while self._reactor.seconds() < ends:
            try:
                if url := url or self._leader():
                    return await self._download(code, Address.parse(url))
            except (BadRequest, Forbidden):
                raise
            except DidaError as problem:
                why = str(problem)
            await deferLater(self._reactor, AGAIN)
            url = self._leader() or url
        _log.warn("cannot download bundle {code} from {url}: {why}", code=code, url=url, why=why)
        raise Unavailable(f"the download from {url} failed: {why}")

    async def _download(self, code: str, source: Address) -> bytes:
        exposed = tls.mine() is None and os.environ.get(tls.INSECURE)  # then anyone can name a source
        if exposed and source.host not in self._hosts and not tls.is_loopback(source.host):
            raise Forbidden(f"without TLS, a worker takes code only from loopback or its --scheduler, not {source}")
        parts = []
        for index in range(MAX_PARTS):
            reply = expect_ok(await self._pool.ask(source.host, source.port, Download(code, index), HOP_TIMEOUT))
            parts.append(b64decode(reply.words[0]))
            if len(parts) >= reply.object["parts"]:
                break
        if version_of(bundle := b"".join(parts)) != code:
            raise BadRequest(f"bundle {code} from {source} does not match its hash")
        return bundle

    async def _in_thread(self, work: Callable[[], T], seconds: float) -> T:
        try:
            result: T | TimedOut = await self._threads.run(work, seconds, seconds)
        except (OSError, Lacking) as problem:
            raise BadRequest(f"the bundle cannot be unpacked and checked: {problem}") from None
        if isinstance(result, TimedOut):
            raise Unavailable("the worker is busy with other bundles")
        return result

    async def inspect(self, request: Inspect) -> Ok:
        """Check a bundle, and reply with its manifest. Raises DidaError."""
        engines, seconds = self._operators.engine_names, min(self._operators.timeout + 5, 0.8 * request.deadline)
        try:
            async with self.folder(request.version, request.url) as folder:
                found = await self._in_thread(lambda: inspect_folder(folder.path, engines, seconds), request.deadline)
        except CodeLacking as problem:
            raise BadRequest(f"the code {problem}") from None
        return Ok((), to_builtins(replace(found, files=len(folder.shipped))))

    def on_deployed(self, code: str, since: float) -> tuple[float, str] | None:
        """Note which version is current, and since when. Return the time and the warning of a later edit."""
        if since:  # a standby does not know
            self._current = code
        files = self._operators.folder.files.values()
        time, path = max(((file.text.stamp[0] / 1e9, file.text.path) for file in files), default=(0.0, ""))
        if code and max(since, self._edit[0]) < time <= time_of_day():
            text = f"{path} was edited, but deployment {code} shadows it: run dida deploy again, or dida deploy --clear"
            self._edit = time, text
            _log.warn("{text}", text=text)
        return self._edit if self._edit[1] else None

    def tidy(self) -> None:
        """Remove versions that are idle, and forget those that a cleaner of temporary files has taken."""
        idle = sorted(((each.used, code) for code, each in self._versions.items() if not each.users), reverse=True)
        for rank, (used, code) in enumerate(idle):
            folder = self._versions[code].folder
            old = rank >= MAX_IDLE or self._reactor.seconds() > used + IDLE_TIMEOUT
            if (old and code != self._current) or folder is None or not os.path.isdir(folder.path):
                del self._versions[code]
                if folder is not None:
                    remove(folder.path)
                    loaded.forget(folder.path)


def _written(code: str, bundle: bytes) -> OperatorFolder:
    files = unpack(bundle)
    path = mkdtemp(prefix=f"{code}-", dir=own_folder())
    try:
        write_files(path, files)
    except OSError:
        remove(path)
        raise
    return OperatorFolder(path, tuple(files))
