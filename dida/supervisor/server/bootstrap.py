"""Makes a server create a new cluster or join an existing one.

`dida.machine.cluster.standing.next_step` decides which.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from secrets import token_hex
from typing import Any

from attrs import Factory, define
from msgspec import json, structs

from dida.base.addresses import Address
from dida.blobs.store import prepare
from dida.errors import DidaError, Forbidden, UserError, reason_of
from dida.machine.cluster import registrar, standing
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.standing import Facts, Found, Join, Report, Start, Survey, Wait
from dida.machine.project.config import Project
from dida.machine.project.state import claim, running_pid
from dida.process.clock import sleep, utc
from dida.protocols.security import authority
from dida.protocols.security.server_secret import ServerSecret
from dida.protocols.wire.backups import FOUNDING_PREFIX, Generation
from dida.protocols.wire.cluster import Roster
from dida.protocols.wire.servers import MAX_SERVERS
from dida.storage.disk.folder import IDENTITY, storage_folders
from dida.storage.disk.shrinking import prepare_founding
from dida.supervisor import founding
from dida.supervisor.joining import join_with_nodes
from dida.supervisor.progress import WaitingNotice
from dida.supervisor.reporter import Reporter
from dida.supervisor.server.names import HOST, SERVERS, find_own_name
from dida.supervisor.server.volume import Volume
from dida.supervisor.store_owner import check_no_earlier_cluster

SURVEY_INTERVAL_SECONDS = 0.5
"""Seconds between rounds of asking the other servers for their state."""


@define
class Bootstrap:
    """Creates or joins a cluster. Its methods raise DidaError for problems that waiting would not solve."""

    _volume: Volume
    _project: Project
    _flags: Mapping[str, Any]
    _secret: ServerSecret
    _pcs_port: int
    _inquire: Callable[[str], Report | str]
    _reporter: Reporter
    _invitation: str = ""
    """An invitation from an admin, with which this server can rejoin the cluster.

    A server needs one after it was removed, or after a disaster recovery replaced it.
    """
    _previous: Survey = Factory(dict)

    def run(self) -> None:
        """Block until this server is a member of a cluster, and its host name resolves to this machine."""
        notice = WaitingNotice(self._reporter)
        while (wait := self.run_once()) is not None:
            notice.show(wait.reason)
            sleep(SURVEY_INTERVAL_SECONDS)

    def run_once(self) -> Wait | None:
        """Try once to found or join the cluster. Return what to wait for, or None if the server can start."""
        volume = self._volume
        if running_pid(volume.folder) is not None:
            return Wait("for another command to release this directory")
        facts = volume.facts()
        volume.name = facts.name or find_own_name(volume.servers) or ""
        if not volume.name:
            return Wait(f"for a name in {SERVERS} ({', '.join(volume.servers)}) to resolve to this machine; see {HOST}")
        own = self._inquire(volume.name)
        if isinstance(own, str) or own.incarnation != volume.incarnation:  # DNS may still have an earlier address.
            reason = own if isinstance(own, str) else "another server answers there"
            return Wait(f"for {volume.name} to resolve to this machine ({reason})")
        survey = self._survey(volume.facts())
        step = standing.next_step(volume.facts(), survey, self._previous, bool(self._invitation))
        self._previous = survey
        match step:
            case Wait():
                return step
            case Join():
                return self._join(step)
            case Found():
                self._found()
            case Start():
                pass
        return None

    def _survey(self, facts: Facts) -> Survey:
        """Ask the other servers for their state, in parallel.

        If this server is already a member, it returns as soon as it has enough answers to start. The cluster may be
        waiting for this server.
        """
        others = [name for name in self._volume.servers if name != self._volume.name]
        threads = ThreadPoolExecutor(MAX_SERVERS)
        inquiries = {threads.submit(self._inquire, name): name for name in others}
        threads.shutdown(wait=False)
        answers: dict[str, Report | str] = {}
        for inquiry in as_completed(inquiries):
            answers[inquiries[inquiry]] = inquiry.result()
            if standing.is_conclusive(facts, answers):
                break
        return {name: answers[name] for name in others if name in answers}

    def _join(self, step: Join) -> Wait | None:
        volume = self._volume
        flags = {**self._flags, "host": volume.name}
        errors = []
        for member in step.members:
            if storage_folders(volume.data) and founding.founding_of(volume.data) != member.founding:
                raise UserError(f"{volume.data} has the records of another system: move it away, or use a new volume")
            address = Address(member.name, self._pcs_port)
            try:
                join_with_nodes(volume.folder, address, member.invitation or self._invitation, flags, self._reporter)
            except (UserError, Forbidden):
                raise
            except DidaError as problem:
                errors.append(f"{member.name} ({reason_of(problem)})")
            else:
                return None
        return Wait(f"to join through {' or '.join(errors)}")

    def _found(self) -> None:
        """Create a new cluster with this server as its first member.

        An interruption is harmless, because the server only counts as a member once `machine.json` is written.
        """
        volume = self._volume
        check_no_earlier_cluster(self._project)
        founding.check_clean_stop(volume.data, volume.folder)
        founding_id = FOUNDING_PREFIX + token_hex(6)
        # Storage nodes refuse the messages of a cluster with another name. Existing records keep theirs.
        storage = {"cluster": _cluster_of_records(volume.data) or founding_id} | self._project.storage
        settings = founding.settings_of(structs.replace(self._project, storage=storage))
        with claim(volume.folder):
            if self._project.blobs:
                prepare(self._project.blobs)  # The other servers expect it before any scheduler has started.
            prepare_founding(volume.data, str(storage["cluster"]), lambda text: self._reporter.say(f"data     {text}"))
            path = volume.membership.path
            shutil.rmtree(path, ignore_errors=True)
            registrar.make_key(path)
            authority.create(path, registrar.CLUSTER, utc(), key=self._secret.authority_key)
            Generations(path).adopt(Generation(system=founding_id))
            tokens = Roster(tokens=self._secret.token_lines)
            registrar.enrol_first(volume.membership, volume.name, settings, 0, utc(), tokens)
        self._reporter.say(f"cluster  founded on {volume.name}, with the id {founding_id}")


def _cluster_of_records(data: Path) -> str:
    folders = storage_folders(data)
    return str(json.decode((folders[0] / IDENTITY).read_bytes()).get("cluster", "dida")) if folders else ""
