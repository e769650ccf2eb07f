"""What `dida up` takes over from the project's last start: the data directory and the ports."""

import shutil
import socket
from contextlib import chdir, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from dida.cli import local
from dida.cli.main import main
from dida.machine.pcs.backups import system_name
from dida.machine.project.state import claim
from dida.storage.disk import archive
from dida.supervisor import layout, running
from tools.harness.nodes import free_port


@pytest.fixture
def up(tmp_path, monkeypatch):
    """Run `dida up` in a project without processes. Its storage nodes only create their directories."""
    started = SimpleNamespace()

    def start_pcs(supervisor, pcs, nodes):
        started.data, started.storage = supervisor._project.data, supervisor._project.storage
        started.ports = {node.id: node.address.port for node in (nodes.pcs, *nodes.nodes)}
        for number, node in enumerate(nodes.storage, 1):
            if started.data and not Path(started.data, node.id).exists():
                archive.create(Path(started.data, node.id), node.id, number, "dida")

    def run(project="shop", line="", config=None):
        (tmp_path / project).mkdir(exist_ok=True)
        if config is not None:
            (tmp_path / project / "dida.toml").write_text(config)
        vars(started).clear()
        with chdir(tmp_path / project):
            result = CliRunner().invoke(main, ["up", "--quiet", *line.split()], catch_exceptions=False)
        return SimpleNamespace(**vars(started), status=result.exit_code, text=result.output)

    pcs = MagicMock()
    pcs.control.check_imports.return_value = []
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(layout, "PORTS", dict.fromkeys(layout.PORTS, free_port()))
    monkeypatch.setattr(layout.FreePorts, "__init__", _from_one_range(layout.FreePorts.__init__))
    monkeypatch.setattr(local, "claim", lambda folder: folder.mkdir(exist_ok=True))
    monkeypatch.setattr("dida.supervisor.foreground.terminal.Terminal.stop_blocking", lambda self: None)
    monkeypatch.setattr(running, "PcsProcess", lambda *arguments: pcs)
    monkeypatch.setattr(running, "Duties", MagicMock())
    monkeypatch.setattr(running, "declare", lambda *arguments: None)
    monkeypatch.setattr(running.Supervisor, "_start_pcs", start_pcs)
    monkeypatch.setattr(running.Supervisor, "_record", lambda self, state: None)
    monkeypatch.setattr(running.Supervisor, "_until_interrupted", lambda *arguments: nullcontext(lambda: None))
    return run


def _from_one_range(init):
    """Let all roles share this test's range of ports, in place of the machine's default ports."""
    return lambda self, first, *more: init(self, first or layout.PORTS["storage"], *more)


def test_data_is_kept_without_a_setting(up):
    started = up()
    assert (started.data, started.storage) == (".dida/data", {"membership": "majority"})
    assert "memory-only" not in started.text


def test_the_last_data_directory_is_used_again_even_after_a_start_in_memory(up):
    assert up(line="--data mine").data == "mine"
    assert up(line="--memory").data is None
    assert up().data == "mine"
    assert up(config='data = "other"').data == "other"


@pytest.mark.parametrize(
    ("line", "config", "place"),
    [
        ("", "", ".dida/data/blobs"),
        ("--fresh", "", ".dida/blobs"),
        ("--data mine", "", ".dida/blobs"),
        ("", 'blobs = "store"', ".dida/blobs"),
    ],
)
def test_the_default_data_directory_takes_over_the_blobs_of_a_system_in_memory(up, tmp_path, line, config, place):
    """Kept blobs outlast such a system, and their handles may be in the user's database."""
    up(line="--memory")
    (tmp_path / "shop/.dida/blobs/kept").touch()
    assert up(line=line, config=config).status == 0
    assert list(tmp_path.glob("shop/**/kept")) == [tmp_path / "shop" / place / "kept"]


def test_blobs_behind_a_link_are_left_for_the_user_to_move(up, tmp_path):
    (store := tmp_path / "shop/big").mkdir(parents=True)
    (tmp_path / "shop/.dida").mkdir()
    (tmp_path / "shop/.dida/blobs").symlink_to("../big")
    (store / "kept").touch()
    refused = up()
    (text,) = refused.text.splitlines()
    assert refused.status == 2 and ".dida/data/blobs" in text and "move them" in text

    (store / "kept").rename(store / "dida-blobs")  # an empty store has only its marker
    assert up().status == 0


def test_the_default_data_directory_keeps_its_blobs_after_a_start_in_memory(up, tmp_path):
    up()
    up(line="--memory")
    (later := tmp_path / "shop/.dida/blobs/later").touch()
    assert up().status == 0 and later.exists()


def test_a_script_stays_in_memory(up, tmp_path, monkeypatch):
    up(line="--data mine")
    (tmp_path / "script").write_text("status\n")
    seen = []
    monkeypatch.setattr(running.Supervisor, "with_script", lambda self, *_, **__: seen.append(self._project.data))
    up(line="../script")
    assert seen == [None]


def test_a_copy_does_not_inherit_a_data_directory_outside_itself(up, tmp_path):
    up(line=f"--data {tmp_path}/disk")
    shutil.copytree(tmp_path / "shop", tmp_path / "copy")
    up("copy", "--memory")
    assert up("copy").data == ".dida/data"


@pytest.mark.parametrize("first", ["", "--memory"])
def test_nor_does_the_copy_of_a_project_that_has_never_recorded_its_ports(up, tmp_path, first):
    """Release 0.13.0 leaves such a project, and people copy it to try the upgrade."""
    up(line=f"--data {tmp_path}/disk")
    (tmp_path / "shop/.dida/ports.json").unlink()
    shutil.copytree(tmp_path / "shop", tmp_path / "copy")
    if first:
        (tmp_path / "copy/.dida/system-id").unlink()  # a start of that release has given the copy its own name
    up("copy", first)
    assert up("copy").data == ".dida/data"

    (tmp_path / "shop").rename(tmp_path / "moved")
    assert up("moved").data == f"{tmp_path}/disk"


@pytest.mark.parametrize("is_empty", [False, True])
@pytest.mark.parametrize("line", ["", "--data ./disk/"])
def test_vanished_data_is_refused_until_the_user_asks_for_a_fresh_start(up, tmp_path, line, is_empty):
    up(line="--data disk")
    (disk := tmp_path / "shop/disk").rename(tmp_path / "unmounted")
    if is_empty:
        disk.mkdir()
    refused = up(line=line)
    (text,) = refused.text.splitlines()
    assert refused.status == 2 and all(each in text for each in ("disk", "mount", "dida recover", "dida up --fresh"))
    assert disk.exists() == is_empty and not list(disk.glob("*"))
    assert up(line=f"{line} --fresh").status == up().status == 0


def test_a_start_without_tls_refuses_certificates_that_its_nodes_would_inherit(up, tmp_path, monkeypatch):
    monkeypatch.setenv("DIDA_TLS", str(tmp_path))
    refused = up(config="storage-nodes = 1")
    assert refused.status == 2 and "DIDA_TLS is set, but this system has no TLS" in refused.text


def test_a_start_with_tls_replaces_the_certificates_that_its_nodes_would_inherit(up, tmp_path, monkeypatch):
    monkeypatch.setenv("DIDA_TLS", str(tmp_path))
    monkeypatch.setattr(running, "PcsProcess", pcs := MagicMock(side_effect=running.PcsProcess))
    assert up(line="--tls", config="storage-nodes = 1").status == 0
    environment = pcs.call_args.args[3]
    assert Path(environment["DIDA_TLS"]).is_relative_to(tmp_path / "shop")


def test_a_group_without_directories_is_refused(up, tmp_path):
    up(config='data = "data"\nstorage-nodes = 4\n[storage]\nreplication-factor = 2')
    shutil.rmtree(tmp_path / "shop/data/s3")
    assert up().status == 0
    for name in ("s3", "s4"):
        shutil.rmtree(tmp_path / "shop/data" / name)
    assert "data has no records of s3, s4," in up().text


def test_a_fresh_start_sets_the_records_and_the_blobs_aside(up, tmp_path):
    up(config='data = "data"\nstorage-nodes = 1')
    for name in ("s1", "blobs"):
        (tmp_path / "shop/data" / name / "mine").touch()
    assert "data/s1.old-1" in up(line="--fresh").text
    assert {each.parent.name for each in tmp_path.glob("shop/data/*/mine")} == {"s1.old-1", "blobs.old-1"}


def test_a_fresh_start_refuses_a_named_store_whose_blobs_it_would_delete(up, tmp_path):
    up(config='data = "data"\nstorage-nodes = 1\nblobs = "store"')
    assert up(line="--fresh").status == 0
    (blob := tmp_path / "shop/store" / ("a" * 64)).touch()
    before = set(tmp_path.glob("shop/data/*"))

    refused = up(line="--fresh")
    (text,) = refused.text.splitlines()
    assert refused.status == 2 and "would delete the blobs in" in text and "store" in text
    assert set(tmp_path.glob("shop/data/*")) == before and up().status == 0
    blob.unlink()
    assert up(line="--fresh").status == 0


def test_projects_keep_their_ports_in_whatever_order_they_start(up):
    production, staging = up("production").ports, up("staging").ports
    assert set(production.values()).isdisjoint(staging.values())
    assert (up("staging").ports, up("production").ports) == (staging, production)


def test_a_ports_setting_takes_no_notice_of_stopped_projects(up):
    config = f"ports = {layout.PORTS['storage']}"
    assert up("one", config=config).ports == up("two", config=config).ports


def test_a_ports_setting_avoids_the_ports_of_a_running_project(up, tmp_path):
    """They are free while its nodes restart. A copy that took one would be taken for that system's storage."""
    config = f"ports = {free_port()}"
    first = up(config=config).ports
    shutil.copytree(tmp_path / "shop", tmp_path / "copy")
    with claim(tmp_path / "shop/.dida"):
        assert set(first.values()).isdisjoint(up("copy").ports.values())
        assert set(first.values()).isdisjoint(up("other", config=config).ports.values())


def test_release_directories_share_the_ports_and_the_name_of_their_data(up, tmp_path):
    up("unrelated")  # so that the system does not have the default ports
    config = f'data = "{tmp_path}/disk"'
    first = up("release1", config=config).ports
    up("release1")  # its data has records now
    name = system_name(tmp_path / "release1/.dida")
    shutil.rmtree(tmp_path / "unrelated")
    assert up("release2", config=config).ports == first
    shutil.rmtree(tmp_path / "release1")
    assert up("release3", config=config).ports == first
    assert system_name(tmp_path / "release3/.dida") == name


def test_a_copy_of_the_data_is_another_system(up, tmp_path):
    up(config=f'data = "{tmp_path}/disk"')
    first = up().ports
    shutil.copytree(tmp_path / "disk", tmp_path / "snapshot")
    copied = up("staging", config=f'data = "{tmp_path}/snapshot"').ports
    assert set(first.values()).isdisjoint(copied.values())
    assert system_name(tmp_path / "staging/.dida") != system_name(tmp_path / "shop/.dida")


def test_the_first_release_after_an_upgrade_succeeds_its_predecessor(up, tmp_path):
    """Release 0.14.0 has recorded the ports only in `.dida`."""
    up("unrelated")
    up("release1", config=f'data = "{tmp_path}/disk"')
    first = up("release1").ports
    (tmp_path / "disk/ports.json").unlink(missing_ok=True)
    shutil.rmtree(tmp_path / "unrelated")
    assert up("release2", config=f'data = "{tmp_path}/disk"').ports == first
    assert system_name(tmp_path / "release2/.dida") == system_name(tmp_path / "release1/.dida")


def test_a_trial_of_another_data_directory_redirects_no_later_start(up):
    up()
    up(line="--data trial")
    refused = up()
    (text,) = refused.text.splitlines()
    assert refused.status == 2 and ".dida/data" in text and "trial" in text
    assert (up(line="--memory").status, up(line="--data trial").data) == (0, "trial")
    assert up(line="--data .dida/data").data == up().data == ".dida/data"


@pytest.mark.parametrize("project", ["shop", "next-release"])
def test_a_start_in_memory_refuses_the_blobs_of_the_real_system(up, tmp_path, project):
    config = f'data = "{tmp_path}/disk"\nblobs = "{tmp_path}/store"'
    up(config=config)
    assert up(project, "--memory", config).status == 0
    (tmp_path / "store" / ("a" * 64)).touch()
    refused = up(project, "--memory")
    assert refused.status == 2 and "would delete the blobs in" in refused.text


def test_a_system_that_is_always_in_memory_keeps_its_named_store(up, tmp_path):
    up(line="--memory", config='blobs = "store"')
    (tmp_path / "shop/store" / ("a" * 64)).touch()
    assert up(line="--memory").status == 0


def test_a_copy_is_a_first_start_but_a_moved_project_is_not(up, tmp_path):
    first = up().ports
    shutil.copytree(tmp_path / "shop", tmp_path / "copy")
    copied = up("copy").ports
    assert set(first.values()).isdisjoint(copied.values())
    shutil.rmtree(tmp_path / "shop")
    (tmp_path / "copy").rename(tmp_path / "moved")
    assert up("moved").ports == copied
    assert up("new").ports == first


def test_only_the_schedulers_port_does_not_move(up):
    first = up().ports
    with socket.create_server(("127.0.0.1", first["w1"])):
        second = up().ports
    assert second == first | {"w1": second["w1"]} and second["w1"] not in first.values()
    with socket.create_server(("127.0.0.1", first["sc1"])):
        refused = up()
        assert refused.status == 2 and f"port {first['sc1']}" in refused.text and "--ports" in refused.text
        assert up(line=f"--ports {first['sc1']}").ports["sc1"] > first["sc1"]


def test_a_start_needs_no_home_directory(up, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "/dev/null")
    assert up().ports == up().ports


def test_a_folder_with_ports_of_its_own_takes_those_of_the_data(up, tmp_path):
    config = f'data = "{tmp_path}/disk"'
    production, trial = up("release1", config=config).ports, up("release2").ports
    assert up("release2", config=config).ports == production != trial
