"""The blob store in a directory, and its sweep."""

import errno
import io
import os
import zipfile
from hashlib import sha256
from math import inf
from threading import Thread

import pytest

from dida.blobs import files
from dida.blobs.references import MAX_INLINE, digests_in, expanded, pack, pack_bytes, parse
from dida.blobs.store import MissingBlob, chunks_of, prepare, store_at
from dida.blobs.sweep import erase, sweep
from dida.errors import Damaged, InvalidValue, StorageFull, Unavailable
from dida.process.clock import time_of_day

GRACE = 100.0
CONTENT = os.urandom(3 * 2**20 + 5)


@pytest.fixture(params=["direct", "timed"])
def store(tmp_path, request):
    return store_at(prepare(str(tmp_path)), timed=request.param == "timed")


def put(store, content, token=""):
    return store.put_file(chunks_of(content), token)


def held(store):
    return {name for name in store.files.listing() if len(name) == 64}


def age(store, seconds):
    for name, when in store.files.listing().items():
        os.utime(os.path.join(store.where, name), (when - seconds, when - seconds))


def test_bytes_are_stored_raw_under_their_hash(store, tmp_path):
    store.save((text := pack_bytes(CONTENT, "it")).contents)
    assert (tmp_path / sha256(CONTENT).hexdigest()).read_bytes() == CONTENT
    assert expanded(store.load(str(text))) == expanded(text)


@pytest.mark.parametrize("text", ["x" * (MAX_INLINE + 1), "\x01" * 200_000, f"dida-blob:text:{'0' * 64}:1"], ids=len)
def test_a_text_that_cannot_travel_comes_back_equal(store, text):
    store.save((reference := pack(text, "it")).contents)
    assert len(reference) < 100
    assert expanded(store.load(str(reference))) == text


@pytest.mark.parametrize("digest", ["../" + "0" * 61, "/etc/passwd", "A" * 64, "0" * 64 + ".lease"])
def test_a_reference_names_nothing_but_a_hash(digest):
    assert parse(f"dida-blob:text:{digest}:1") is None


@pytest.mark.parametrize("damage", [lambda it: it[:-1] + bytes([it[-1] ^ 1]), lambda it: it[:-1], lambda it: b""])
def test_damage_is_found_and_storing_again_repairs_it(store, tmp_path, damage):
    store.save((text := pack_bytes(CONTENT, "it")).contents)
    (tmp_path / (reference := parse(text)).digest).write_bytes(damage(CONTENT))
    for position in (0, 100):
        with store.open(reference) as stream:
            stream.seek(position)
            with pytest.raises(Damaged, match="is damaged"):
                stream.read(1 if position else -1)
    store.save(text.contents)
    assert store.open(reference).read() == CONTENT


def test_a_stream_can_be_read_in_any_order(store):
    with zipfile.ZipFile(archive := io.BytesIO(), "w") as made:
        made.writestr("a", CONTENT)
    assert zipfile.ZipFile(store.open(put(store, archive.getvalue()))).read("a") == CONTENT
    assert store.open(put(store, b"")).read() == b""
    with store.open(put(store, CONTENT)) as stream:
        assert b"".join(iter(lambda: stream.read(1000), b"")) == CONTENT


def test_a_missing_blob_says_why_it_may_be(store):
    with pytest.raises(MissingBlob, match="keep=True"):
        store.load(f"dida-blob:text:{'0' * 64}:1")


def test_another_directory_at_the_same_path_is_refused(tmp_path):
    prepare(str(tmp_path))
    with pytest.raises(Unavailable, match=r"does not see the blob store.*restored it, run dida restart"):
        put(store_at(f"0123456789abcdef@{tmp_path}"), b"x")


@pytest.mark.parametrize(("blocks", "free", "room"), [(400, 300, 200 * 4096), (400, 50, 0), (0, 0, inf)])
def test_the_room_is_what_is_free_beyond_the_headroom_if_the_disk_has_a_size(tmp_path, monkeypatch, blocks, free, room):
    """Some network file systems report none. The scheduler would drop every result that it has moved there."""
    directory = store_at(prepare(str(tmp_path))).files
    space = os.statvfs_result((4096, 4096, blocks, blocks, free, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: space)
    assert directory.room() == room


def test_small_blobs_leave_some_inodes_free(store, monkeypatch):
    """Without one, the sweep could not mark a blob, and so could never free any."""

    def has(inodes, free):
        space = os.statvfs_result((4096, 4096, 2**30, 2**30, 2**30, inodes, free, free, 0, 255))
        monkeypatch.setattr(os, "statvfs", lambda path: space)

    has(10**6, 100)
    with pytest.raises(StorageFull, match="inodes"):
        put(store, b"small")
    for uncounted in (0, -1):
        has(10**6, uncounted)
        assert put(store, b"small").digest in held(store)


def test_a_full_disk_leaves_nothing_behind(store, monkeypatch):
    def full(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(files, "sync_file", full)
    with pytest.raises(StorageFull, match="is full"):
        put(store, CONTENT)
    assert not any(len(name) == 64 or name.startswith(files.PARTIAL_PREFIX) for name in store.files.listing())


@pytest.mark.parametrize("source", ["a path", io.StringIO("text"), None])
def test_only_binary_sources_are_taken(source):
    with pytest.raises(InvalidValue, match="bytes or a binary file"):
        chunks_of(source)


def test_closed_and_asynchronous_files_are_refused():
    class Upload:
        file = io.BytesIO(b"abc")

        async def read(self, size):
            return self.file.read(size)

    with pytest.raises(InvalidValue, match=r"asynchronous Upload: pass its \.file"):
        chunks_of(Upload())
    Upload.file.close()
    with pytest.raises(InvalidValue, match="is closed"):
        chunks_of(Upload.file)


def test_a_file_that_was_read_is_not_stored_as_empty():
    file = io.BytesIO(b"abc")
    assert file.read(1) + b"".join(chunks_of(file)) == b"abc"
    with pytest.raises(InvalidValue, match=r"seek\(0\)"):
        chunks_of(file)
    assert list(chunks_of(io.BytesIO())) == []


def test_a_django_upload_is_read_from_its_start():
    file = pytest.importorskip("django.core.files", reason="make lowest has no Django").File(io.BytesIO(b"abc"))
    file.read()
    assert list(chunks_of(file)) == [b"abc"]


def test_the_sweep_leaves_what_is_named_kept_or_new(store, tmp_path):
    named, kept, inner = put(store, b"named"), put(store, b"kept", "0" * 16), put(store, b"inner")
    put(store, b"unused")
    store.save((outer := pack(str(inner) + "x" * MAX_INLINE, "it")).contents)
    (tmp_path / "partial-of-a-crash").touch()
    (tmp_path / "notes.txt").touch()
    age(store, 2 * GRACE)
    new = put(store, b"new")
    assert sweep(store.files, {named.digest, *digests_in(outer)}, time_of_day(), GRACE) == 1
    assert held(store) == {named.digest, kept.digest, inner.digest, new.digest, *digests_in(outer)}
    assert sweep(store.files, (), time_of_day(), GRACE) == 0  # they outlast their use
    age(store, 2 * GRACE)
    sweep(store.files, (), time_of_day(), GRACE)
    assert held(store) == {kept.digest}
    store.release(kept)
    age(store, 2 * GRACE)
    sweep(store.files, (), time_of_day(), GRACE)
    assert store.files.listing().keys() == {"dida-blobs", "notes.txt"}


def test_each_holder_of_the_same_content_keeps_it(store):
    first, second = put(store, b"x", "0" * 16), put(store, b"x", "1" * 16)
    store.release(first)
    sweep(store.files, (), time_of_day() + 2 * GRACE, GRACE)
    assert store.open(second).read() == b"x"


@pytest.mark.parametrize("moment", ["touch", "modified", "delete"])
def test_a_blob_that_is_stored_again_during_its_deletion_survives(store, moment):
    store.save((text := pack_bytes(CONTENT, "it")).contents)
    age(store, 2 * GRACE)
    writer = Thread(target=store.save, args=[text.contents])

    class Interrupted:
        def __getattr__(self, name):
            if name == moment and writer.ident is None:
                writer.start()
                writer.join(0.3)
            return getattr(store.files, name)

    sweep(Interrupted(), (), time_of_day(), GRACE)
    writer.join()
    assert store.open(parse(text)).read() == CONTENT


def test_erasing_spares_what_others_use(store):
    erased, named, again = put(store, b"erased"), put(store, b"named"), put(store, b"again")
    age(store, 10)
    put(store, b"again")
    erase(store.files, {each.digest: time_of_day() - 5 for each in (erased, named, again)}, {named.digest})
    assert held(store) == {named.digest, again.digest}


def test_the_grace_period_begins_at_the_last_read_or_the_release(store):
    read, released = put(store, b"read"), put(store, b"released", "0" * 16)
    age(store, 2 * GRACE)
    store.open(read).close()
    store.release(released)
    assert sweep(store.files, (), time_of_day(), GRACE) == 0


def test_a_blob_outlasts_a_use_during_which_the_clock_was_doubted(store):
    used = put(store, b"used")
    sweep(store.files, {used.digest}, time_of_day(), GRACE)
    age(store, stop := 10 * GRACE)
    sweep(store.files, {used.digest}, time_of_day() - stop, GRACE, doubt=stop)
    assert sweep(store.files, (), time_of_day(), GRACE) == 0
    assert held(store) == {used.digest}


def test_a_file_that_cannot_be_changed_does_not_stop_the_sweep(store, tmp_path):
    named, stuck = put(store, b"named"), put(store, b"stuck")
    put(store, b"unused")
    (tmp_path / stuck.digest).unlink()
    (tmp_path / f"{named.digest}.lease").unlink()
    for name in ("partial-a", stuck.digest, f"{named.digest}.lease"):
        (tmp_path / name).mkdir()
    age(store, 2 * GRACE)
    with pytest.raises(Unavailable, match="cannot use the blob store"):
        sweep(store.files, {named.digest}, time_of_day(), GRACE)
    assert held(store) == {named.digest, stuck.digest}


def test_the_lease_of_another_user_is_replaced(store, monkeypatch):
    def refusing(path, flags, *arguments):
        if path.endswith(".lease"):
            raise PermissionError(errno.EACCES, "Permission denied")
        return original(path, flags, *arguments)

    put(store, b"shared")
    age(store, 2 * GRACE)
    original = os.open
    monkeypatch.setattr(os, "open", refusing)
    put(store, b"shared")
    assert min(when for name, when in store.files.listing().items() if name != "dida-blobs") > time_of_day() - GRACE


def test_the_sweep_spares_results_without_delaying_their_erasure(store):
    inner = put(store, b"inner")
    store.save((result := pack(str(inner) + "x" * MAX_INLINE, "it")).contents)
    age(store, 2 * GRACE)
    assert sweep(store.files, (), time_of_day(), GRACE, spared=digests_in(result)) == 0
    assert erase(store.files, dict.fromkeys(digests_in(result), time_of_day() - GRACE), ()) == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_a_blob_that_root_stores_belongs_to_the_account_of_the_system(store, tmp_path):
    os.chown(tmp_path / files.MARKER, 54321, 54321)
    assert (tmp_path / put(store, b"content").digest).stat().st_uid == 54321


def test_root_stores_a_blob_although_it_may_not_give_it_away(store, monkeypatch):
    def refuse(*arguments):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "fchown", refuse)
    assert put(store, b"content").digest in held(store)
