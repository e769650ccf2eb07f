"""The steps of `dida recover`.

Everything is checked first. The new directories are then built beside the old ones, and take their places at the end.
`dida up` refuses a project in which that last step was interrupted.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from secrets import token_hex

from dida.backup import former, restoring
from dida.backup.encryption import PASSPHRASE, decrypt
from dida.backup.progress import Progress
from dida.backup.repository import Manifest, Repository, sequence_of
from dida.backup.summary import age, contents
from dida.cli.output import say, warn
from dida.cluster.folder import MachineFolder
from dida.cluster.generations import Generations, generation_of
from dida.disk import archive
from dida.disk.folder import owner_id, put_aside, sync_folder, wait_for_folder
from dida.errors import Damaged, DidaError, UserError, plain, shown
from dida.file_modes import PRIVATE_DIRECTORY
from dida.pcs.backups import SCHEDULE_STATE, system_name
from dida.project.config import CONFIG
from dida.project.locate import MEMBERSHIP
from dida.project.state import claim
from dida.protocols.clock import utc
from dida.replication.recovery import Ghost
from dida.security.files import write
from dida.supervisor import founding
from dida.supervisor.backups import current_plan
from dida.supervisor.generations import RECOVERING, node_folders
from dida.supervisor.recovery import identity as recovered_identity
from dida.supervisor.recovery.settings import Target, is_elsewhere, target_of
from dida.supervisor.settings import settings
from dida.wire.backups import Generation, Secrets, Setup

STAGING = "recovery.new"


def from_backup(folder: Path, dest: str, at: str | None, host: str | None, is_new: bool, progress: Progress) -> None:
    """Recover into the project whose `.dida` is `folder`. Raises DidaError."""
    repository = Repository(dest)
    with _suggesting_another():
        manifest = repository.manifest(_chosen(repository, at))
    setup = manifest.setup
    setups = [each.setup for each in repository.newest_first()]
    known = [each for each in setups if each.system == setup.system]
    if at is None and len(known) < len(setups) and setup.system != system_name(folder):
        raise UserError(f"{dest} has backups of several systems: see dida backup list, and choose one with --at")
    secrets = None
    if manifest.secrets and not is_new:
        secrets = decrypt(manifest.secrets, os.environ.get(PASSPHRASE, ""), setup.authority)
    target = target_of(folder, manifest, host, is_new, keeps_identity=secrets is not None)
    if not is_new:
        former.check_stopped(setup, secrets, manifest.groups, known)
    with _suggesting_another():
        repository.verify(manifest, progress)
    say(f"backup   {manifest.name} is verified: {contents(manifest)}")
    say(f"age      it was made at {age(manifest.time)}")
    say("         later changes are lost, and steps that finished later will run again")
    if is_new:
        generation = _next_generation(target, token_hex(6), [], [])
    else:
        heard = former.check_stopped(setup, secrets, manifest.groups, known)  # verifying may have taken hours
        heard += [generation_of(folder), Generations(folder / MEMBERSHIP).highest()]
        generation = _next_generation(target, setup.system, heard, known if secrets else [])
    with _replacing(folder, target.data, node_folders(target.data)) as (new_keys, new_data):
        number = recovered_identity.create(new_keys, new_data, target, setup, secrets, generation)
        for index, group in enumerate(manifest.groups, 1):
            with progress.stage("restoring the records"):
                ghost = restoring.load_records(repository, manifest, index)
                replica = group.replica if len(manifest.groups) > 1 else number
                _write_storage(ghost, new_data, target, replica, group.shard, is_new)
        with progress.stage("restoring the history"):
            restoring.write_history(repository, manifest, new_data / f"sc{number}")
        if target.blobs:
            is_in_data = Path(target.blobs) == target.data / "blobs" and not is_elsewhere(Path(target.blobs))
            place = str(new_data / "blobs") if is_in_data else target.blobs
            restoring.write_blobs(repository, manifest, place, progress)
            say(f"blobs    are in {target.blobs}")
        if target.config and not Path(CONFIG).exists():
            write(Path(CONFIG).absolute(), target.config.encode())
            say(f"settings are in {CONFIG}; a backup has deployed code, but not the project's own files")
    recovered_identity.describe(target, setup, secrets)
    if is_new:
        say("paused   all queues and schedules: see dida queue resume and dida schedule resume")
        say("paused   scheduled backups, until [backup] names another destination")
    _say_next(target)


@contextmanager
def _suggesting_another() -> Iterator[None]:
    try:
        yield
    except Damaged as problem:
        raise Damaged(f"{plain(problem)}, so nothing was recovered: choose another backup with --at") from None


def _chosen(repository: Repository, at: str | None) -> str:
    names = repository.names()
    if not names:
        raise UserError(f"there are no backups in {repository.where}: give the DEST of dida backup create")
    if at is None:
        return names[-1]
    matching = [name for name in names if at == name or at.lstrip("0") == str(sequence_of(name))]
    if len(matching) != 1:
        raise UserError(f"there is no backup {shown(at)} in {repository.where}: give a name from dida backup list")
    return matching[0]


def from_survivor(folder: Path, host: str | None) -> None:
    """Make this server a cluster of its own, with the records that it has. Raises DidaError."""
    membership = MachineFolder(folder / MEMBERSHIP)
    machine = membership.read()
    instead = "give the place of a backup, as in dida recover DEST"
    if (folder / RECOVERING).exists():
        instead = f"rename back what the interrupted recovery has set aside as *.old-N, in {folder} and with the data"
    if machine is None or machine.role != "server" or machine.removed:
        raise UserError(f"this directory is not a server of a cluster: {instead}")
    if host is not None and founding.own_name(host, ()) != machine.name:
        raise UserError(f"this server is {machine.name}, and keeps its name: leave out --host")
    project = settings({}, machine)
    data = Path(project.data or "").absolute()
    nodes = machine.settings.nodes_of(machine.name, "server", 0)
    storage = data / next(id for role, id, _ in nodes if role == "storage")
    if not storage.is_dir():
        raise UserError(f"{storage} is missing: mount its disk, or {instead}")
    generations = Generations(membership.path)
    own = generations.own()
    authority = (membership.path / "ca.pem").read_text()
    setup = Setup(system_name(folder), "", {}, authority, machine.settings, generations.highest())
    secrets = Secrets((membership.path / "ca.key").read_text(), membership.update_roster(lambda same: same))
    heard = former.check_stopped(setup, secrets, [], [setup])
    ghost, older = archive.settled(storage)
    last_served = archive.last_served(storage)
    if not ghost.state.store.bytes and older:
        raise UserError(f"{storage} has no records, since {older}: use another server, or {instead}")
    say(f"records  {machine.name} has {len(ghost.state.store):,} records, and last served at {age(last_served)}")
    say("         later changes are lost, and steps that finished later will run again")
    if older:
        warn(f"its records may be out of date: {older}")
    _compare_with_backups(folder, setup.system, last_served)
    replaced = own.replaced if own.server in ("", machine.name) else {**own.replaced, "data": {}}  # another server's
    target = Target(project, data, "", "", machine.name, machine.settings, replaced, own.paused_backups)
    generation = _next_generation(target, setup.system, heard, [setup])
    with _replacing(folder, data, [storage]) as (new_keys, new_data):
        number = recovered_identity.create(new_keys, new_data, target, setup, secrets, generation)
        _write_storage(ghost, new_data, target, number, "1 of 1", pause=False)
    recovered_identity.describe(target, setup, secrets)
    _say_next(target)


def _compare_with_backups(folder: Path, system: str, last_served: float) -> None:
    try:
        plan = current_plan(folder)
        backups = Repository(plan.to).newest_first() if plan else ()
        newest: Manifest | None = next((each for each in backups if each.setup.system == system), None)
    except DidaError as problem:
        warn(f"cannot tell whether a backup is newer: {plain(problem)}")
        return
    if plan is None:
        say("backup   there is no [backup] table: see whether dida backup list DEST shows a newer one")
    elif newest is None or newest.time <= last_served:
        say(f"backup   none in {plan.to} is newer")
    else:
        warn(f"the backup {newest.name} is newer ({age(newest.time)}): to use it instead, run dida recover {plan.to}")


def _next_generation(target: Target, system: str, heard: Sequence[Generation], known: Sequence[Setup]) -> Generation:
    """The clock puts two recoveries in order that know nothing of each other."""
    number = max([int(utc().timestamp()), *(each.number + 1 for each in heard)])
    servers = {name for each in known if each.cluster for name in each.cluster.servers}
    if servers:
        servers.update(name for each in heard if each.system == system for name in (each.server, *each.former))
    others = tuple(sorted(servers - {target.name, ""}))
    return Generation(number, token_hex(8), target.name, others, system, target.replaced, target.paused_backups)


def _write_storage(ghost: Ghost, data: Path, target: Target, replica: int, shard: str, pause: bool) -> None:
    restoring.replace_leader(ghost.state, target.scheduler)
    running = restoring.pause(ghost.state) if pause else 0
    if running:
        warn(f"dida up repeats the steps that were under way ({running:,}): keep it away from live services")
    cluster = str(target.project.storage.get("cluster", "dida"))
    owner = {"id": f"s{replica}", "replica": replica, "cluster": cluster, "shard": shard}
    restoring.write_storage(ghost, data / f"s{replica}", owner)


@contextmanager
def _replacing(folder: Path, data: Path, old: list[Path]) -> Iterator[tuple[Path, Path]]:
    """Yield two empty directories, whose entries then move into `.dida` and the data directory."""
    with ExitStack() as stack, archive.explained(data):
        stack.enter_context(claim(folder))
        for path in old:  # nodes that were started by hand may still be running
            for role in ("storage", "scheduler"):
                if owner_id(path, role) == path.name:
                    stack.enter_context(closing(wait_for_folder(str(path), role, path.name)))
        for parent in (folder, data):
            shutil.rmtree(parent / STAGING, ignore_errors=True)
            (parent / STAGING).mkdir(PRIVATE_DIRECTORY, parents=True)
            stack.callback(shutil.rmtree, parent / STAGING, ignore_errors=True)
        yield folder / STAGING, data / STAGING
        write(folder / RECOVERING, b"")
        moves = {parent / new.name: new for parent in (data, folder) for new in sorted((parent / STAGING).iterdir())}
        aside = []
        for path in dict.fromkeys([*old, *moves, folder / MEMBERSHIP]):
            if path.exists():
                aside.append(put_aside(path, "old"))
            if path in moves:
                shutil.move(moves[path], path.resolve())  # a link may lead to another disk
                sync_folder(path.resolve().parent)
        (folder / SCHEDULE_STATE).unlink(missing_ok=True)
        (folder / RECOVERING).unlink()
        sync_folder(folder)
    if aside:
        say(f"kept     what was here, as {', '.join(map(os.path.relpath, aside))}")


def _say_next(target: Target) -> None:
    more = ", and add servers with dida invite --role server" if target.cluster else ""
    say(f"recovered: run dida up{more}")
