"""Which files of an application are deployed."""

import os
import shutil
import sqlite3
import subprocess
from contextlib import closing
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dida.base.permissions import Permission
from dida.client.deploying import shipping
from dida.client.deploying.deployments import bundle_of, default_folder
from dida.client.deploying.shipping import UNSEEN_DATABASES, app_files
from dida.errors import BadRequest
from dida.protocols.security import tokens
from dida.protocols.wire import bundles
from dida.protocols.wire.app import APP_FILE, App
from dida.protocols.wire.bundles import MAX_UNPACKED_BYTES, RULES_FILE, app_in, unpack
from dida.protocols.wire.requirements import Requirements
from dida.storage.disk.folder import DataFolder
from tests.support.apps import write
from tests.support.wheels import wheel

CONFIG = '[app]\nmodules = ["shop.tasks"]\n'
KEY = f"-----BEGIN PRIVATE KEY-----\n{'QUJD' * 16}\n-----END PRIVATE KEY-----\n"


def project(folder, files=None, config=CONFIG):
    return write(folder, {"dida.toml": config, "shop/tasks.py": ""} | (files or {}))


def shipped(folder, warnings=None):
    """Return the names beside those that every project has."""
    found = unpack(bundle_of(folder, ([] if warnings is None else warnings).append))
    return set(found) - {APP_FILE, RULES_FILE, "dida.toml", "shop/tasks.py"}


NAMES = st.sampled_from(["a", "b", "a.log", "b c", "#a", "!a"])
PATTERNS = st.builds(
    lambda before, parts, after: before + "/".join(parts) + after,
    st.sampled_from(["", "", "!", "/", "!/", "\\", " "]),
    st.lists(
        NAMES | st.sampled_from(["*", "**", "*.log", "?", "[ab]", "[!a]", "[^a]", "[[:alpha:]]", "a*"]),
        min_size=1,
        max_size=3,
    ),
    st.sampled_from(["", "", "/", " ", "\r"]),
)


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("git"), reason="it takes git")
@settings(max_examples=max(60, settings().max_examples // 2))
@given(
    st.lists(st.lists(NAMES, min_size=1, max_size=3).map("/".join), min_size=8, max_size=20),
    st.dictionaries(st.sampled_from(["", "root/", "root/a/"]), st.lists(PATTERNS, max_size=4), min_size=1),
)
def test_gitignore_means_what_it_does_to_git(paths, ignores):
    with TemporaryDirectory() as top:
        files = {f"root/{it}": "" for it in paths if it != "a" and not any(each.startswith(f"{it}/") for each in paths)}
        files |= {f"{where}.gitignore": "\n".join(lines) for where, lines in ignores.items()}
        for name, text in files.items():
            os.makedirs(os.path.dirname(f"{top}/{name}"), exist_ok=True)
            with open(f"{top}/{name}", "w", newline="") as file:
                file.write(text + "\n!/root/" * (name == ".gitignore"))
        folder = write(top, {"dida.toml": '[app]\nmodules = ["json"]\npath = ["root"]\n', "root/z": ""})
        subprocess.run(["git", "init", "-q", "--template=", top], check=True)
        listed = subprocess.check_output(
            ["git", "ls-files", "-zo", "--exclude-per-directory=.gitignore", "root"], cwd=top
        )
        assert shipped(folder) == {each for each in listed.decode().split("\0") if each and "/." not in each}


BRACKETS = [
    *(f"x[{mark}[:{name}:]]" for name in ("digit", "alpha", "alnum", "upper", "lower", "xdigit") for mark in ("", "^")),
    *(f"x[[:{name}:]]" for name in ("punct", "space", "blank", "graph", "print", "cntrl", "nonsense", "")),
    *("x[^a]", "x[!a]", "x[a^]", "x[]]", "x[]a]", "x[!]]", "x[^]a]", "x[]", "x[!]", "x[a", "x[&&~~||]"),
    *("x[a-c]", "x[c-a]", "x[a-]", "x[-a]", "x[a-c-e]", "x[--0]", r"x[\]]", r"x[\\]", r"x[a\-c]", r"x[\a-\c]"),
    *("x[[]", "x[[:digit]", "x[[:digit:]a]", "x[[:digit:]-b]", "x[a-[:digit:]]", "x?", "x??", "x[é]", "x[é][é]"),
    *("d[/]x", "d[!a]x", "d?x", "d[.-0]x", "d/**", "d/**/", "**/x", "d/**/x", "d/***/x", "x***"),
    *(r"x\?", r"**\/x", r"d\/x"),
    *("x\\", "x\\ ", "x ", "x\t", "d//", "//d", "/", "!", "**", "**/", "/**/x", "d/**x"),
]


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("git"), reason="it takes git")
def test_brackets_and_escapes_mean_what_they_do_to_git(tmp_path):
    names = [*(f"x{each}" for each in "abcdeAF07-]^![:\\?&~| \t\v\x01é"), "xa]", "xd]", "x[a", "d/x", "d/e/x", "d/e/yx"]
    for number, pattern in enumerate(BRACKETS):
        write(tmp_path / str(number), dict.fromkeys(names, ""))
        (tmp_path / str(number) / ".gitignore").write_text(f"{pattern}\n")
    subprocess.run(["git", "init", "-q", "--template=", tmp_path], check=True)
    listed = subprocess.check_output(["git", "ls-files", "-zo", "--exclude-per-directory=.gitignore"], cwd=tmp_path)
    theirs = {each for each in listed.decode().split("\0") if each and "/." not in each}
    ours = set(app_files(tmp_path, App(("json",), (".",)))) - {APP_FILE}
    assert sorted((BRACKETS[int(each.partition("/")[0])], each) for each in ours ^ theirs) == []


def test_a_pattern_for_directories_does_not_match_a_link(tmp_path):
    project(tmp_path, {".gitignore": "current/", "v1/a": ""})
    (tmp_path / "current").symlink_to("v1")
    assert shipped(tmp_path) == {"v1/a", "current/a"}


SITE = {
    ".gitignore": "*.mo\n*.py[co]\n*.log\ndist/\n*.pem\n*.sqlite3\n.env\nnode_modules\n*.egg-info\n/media\nenv",
    "shop/locale/de/django.po": "",
    "shop/locale/de/django.mo": "",
    "locale/de/django.mo": "",
    "blog/__init__.py": "",
    **{f"blog/static/dist/{name}.js": "" for name in "abcd"},
}
UNNAMED = {
    "debug.log": "",
    "media/a.png": "",
    "docs/conf.py": "",
    "docs/dist/index.html": "",
    "shop/old.pyc": "",
    "shop/__pycache__/tasks.cpython-311.pyc": "",
    "shop/dist/__pycache__/a.pyc": "",
    "shop/shop.egg-info/PKG-INFO": "",
    "shop/node_modules/a/a.mo": "",
    "shop/env/pyvenv.cfg": "",
    "shop/env/lib/a.mo": "",
    "shop/.env": "",
    "shop/key.pem": KEY,
    "shop/db.sqlite3": "",
}


def test_ignored_files_in_shipped_packages_are_named_but_for_caches_and_secrets(tmp_path):
    found = shipped(project(tmp_path, SITE | UNNAMED), warnings := [])
    assert found == {"shop/locale/de/django.po", "blog/__init__.py", "docs/conf.py"}
    assert warnings == [
        "not shipped, because git ignores them: blog/static/dist/a.js, blog/static/dist/b.js, blog/static/dist/c.js"
        " and more (.gitignore line 4); locale/de/django.mo, shop/locale/de/django.mo (.gitignore line 1):"
        " if the code needs them, add them to include in [app]"
    ]


@pytest.mark.parametrize(
    ("include", "more"),
    [
        ('"*.mo"', ["shop/locale/de/django.mo", "locale/de/django.mo"]),
        ('["shop/locale/**/*.mo"]', ["shop/locale/de/django.mo"]),
        ('["./locale"]', ["locale/de/django.mo"]),
        ('["blog/static/dist/a.js", "/media/"]', ["blog/static/dist/a.js", "media/a.png"]),
        ('["blog/static", "![b-d].js"]', ["blog/static/dist/a.js"]),
        ('["shop"]', ["shop/locale/de/django.mo", "shop/old.pyc", "shop/shop.egg-info/PKG-INFO"]),
    ],
)
def test_include_ships_what_git_ignores(tmp_path, include, more):
    before = shipped(project(tmp_path, SITE | UNNAMED))
    assert shipped(project(tmp_path, config=f"{CONFIG}include = {include}"), warnings := []) == before | set(more)
    assert not [name for name in more for text in warnings if f" {name}" in text]


def test_a_negated_include_ends_the_warning(tmp_path):
    shipped(project(tmp_path, SITE, CONFIG + 'include = ["*.mo", "!dist"]'), warnings := [])
    assert warnings == []


def test_include_reaches_beyond_the_roots_and_brings_generated_modules(tmp_path):
    files = {"src/shop/tasks.py": "", "src/gen/a.py": "", "templates/a.html": "", "notes": "", ".gitignore": "gen"}
    project(tmp_path, files, '[app]\nmodules = ["shop.tasks", "gen"]\ninclude = ["templates", "src/gen"]')
    assert shipped(tmp_path) == {"src/shop/tasks.py", "src/gen/a.py", "templates/a.html"}


def test_include_ships_no_secret_and_says_so(tmp_path):
    files = SITE | UNNAMED | {"shop/prod.log": "A=b"}
    include = 'env-file = "shop/prod.log"\ninclude = ["*.mo", "dist", "*.pem", "shop/*.log", ".env", "*.moo"]'
    assert not shipped(project(tmp_path, files, CONFIG + include), warnings := []) & {"shop/key.pem", "shop/prod.log"}
    assert warnings == [
        "not shipped: shop/key.pem (a private key), shop/prod.log (the env-file)",
        "dida.toml line 4: [app] include: no file that can be shipped matches *.pem, shop/*.log, .env, *.moo",
    ]


def test_the_gitignore_files_above_count_only_within_a_repository(tmp_path):
    folder = project(tmp_path / "repo" / "site", {"a.log": "", "b.tmp": "", "c.txt": "", ".gitignore": "c.txt"})
    write(tmp_path, {".gitignore": "*.tmp", "repo/.gitignore": "/site/*.log"})
    assert shipped(folder) == {"a.log", "b.tmp"}
    write(tmp_path, {"repo/.git": "gitdir: a worktree"})
    assert shipped(folder) == {"b.tmp"}
    write(tmp_path, {"repo/.gitignore": "*\n*.log"})  # as in a home directory that is a repository
    assert shipped(folder) == {"b.tmp"}


def test_secrets_and_data_are_withheld_and_named(tmp_path):
    config = f'data = "records"\n{CONFIG}env-file = "conf/production"\n'
    code = {
        "shop/pem.py": 'HEADER = "-----BEGIN RSA PRIVATE KEY-----"\nDOC = """\n-----BEGIN PRIVATE KEY-----\n..."""',
        "shop/tokens/__init__.py": "",
        "shop/data/identity.json": '{"id": 1}',
        "ca.pem": KEY.replace("PRIVATE KEY", "CERTIFICATE"),
        "travel-journal": "",
        "README": "The file starts with -----BEGIN PRIVATE KEY-----.",
    }
    silent = {".env": "", "a/.b/c": "", "env/pyvenv.cfg": "", "node_modules/a": "", "x.log": KEY, ".gitignore": "*.log"}
    secret = {
        "conf/production": "A=b",
        "id_ed25519": KEY.replace("PRIVATE", "OPENSSH PRIVATE"),
        "both.pem": code["ca.pem"] + KEY,
        "account.json": f'{{"private_key": {KEY!r}}}',
        "shop/embedded.py": f"KEY = {KEY!r}",
        "store.P12": "",
        "new.sqlite3": "",
        "store-wal": "",
        "gone.db-journal": "",
    }
    project(tmp_path, code | silent | secret | {"records/notes": ""}, config)
    with closing(sqlite3.connect(tmp_path / "store")) as database:
        database.execute("create table t (c)")
    os.truncate(tmp_path / "store", MAX_UNPACKED_BYTES + 1)
    DataFolder(str(tmp_path / "old" / "s1"), "storage", "s1").close()
    (tmp_path / "mine.txt").write_text(tokens.new(tmp_path / "access", Permission.ADMIN, "me") + "\n")
    links = {"to-env": ".env", "to-conf": "conf/production", "to-log": "x.log", "to-data": "records", "out": ".."}
    for name, target in (links | {"loop": ".", "self": "self", "to-readme": "README"}).items():
        (tmp_path / name).symlink_to(target)
    os.mkfifo(tmp_path / "pipe")
    assert shipped(tmp_path, warnings := []) == {*code, "to-readme"}
    count = len([*secret, *links, "records", "store", "old/s1", "mine.txt", "access"])
    assert warnings == [
        "not shipped: access (a token file), account.json (a private key), both.pem (a private key),"
        f" conf/production (the env-file), gone.db-journal (a SQLite database), and {count - 5} more",
        UNSEEN_DATABASES.format("new.sqlite3, store"),
    ]


@pytest.mark.parametrize("ignored", ["", "*.db", "instance/"])
def test_a_database_that_is_left_behind_is_named_even_if_git_ignores_it(tmp_path, ignored):
    project(tmp_path, {".gitignore": ignored, "instance/notes.db": "not a database"})
    with closing(sqlite3.connect(tmp_path / "instance/n.db")) as database:
        database.execute("create table t (c)")
    shipped(tmp_path, warnings := [])
    assert warnings[-1].startswith("the SQLite data in instance/n.db is not shipped,")


@pytest.mark.parametrize("config", ["not toml", "[schedules.a.input]\napp = 1"])
def test_a_plain_folder_has_the_exclusions_of_an_application(tmp_path, config):
    files = {"a.py": "", "key.pem": KEY, "a.sqlite3": "", "node_modules/a": "", "dida.toml": config, "keys.json": ""}
    write(tmp_path, files | {".gitignore": "keys.json"})
    assert set(unpack(bundle_of(tmp_path, (warnings := []).append))) == {"a.py", "dida.toml", RULES_FILE}
    assert "key.pem (a private key)" in warnings[0]
    assert "git ignores them: keys.json (.gitignore line 1)" in warnings[1] and "[app]" not in warnings[1]


def test_a_plain_folder_follows_the_project_around_it(tmp_path):
    """It is shipped although git ignores the folder itself, since the user has named it."""
    config = 'data = "jobs/data"\n[app]\nenv-file = "jobs/values"\ninclude = ["jobs/dist", "!jobs/local.py"]'
    files = dict.fromkeys(("a.py", "keys.json", "values", "local.py", "data/blobs/a", "dist/b"), "")
    write(tmp_path, {"dida.toml": config, ".gitignore": "/jobs\n*.json\ndist"})
    write(tmp_path / "jobs", files)
    assert set(unpack(bundle_of(tmp_path / "jobs"))) == {"a.py", "dist/b", RULES_FILE}


def test_only_the_roots_are_shipped_and_the_version_is_the_same_anywhere(tmp_path):
    files = {"src/shop/tasks.py": "", "lib/b.py": "", "docs/a": ""}
    first = write(tmp_path / "1", files | {"dida.toml": f'{CONFIG}path = ["src/", "./lib"]'})
    second = write(tmp_path / "2", files | {"dida.toml": f'{CONFIG}path = ["{tmp_path}/2/src", "../2/lib"]'})
    assert shipped(first) == {"src/shop/tasks.py", "lib/b.py"}
    assert bundle_of(first) == bundle_of(second)
    assert app_in(unpack(bundle_of(second))).path == ("src", "lib")


@pytest.mark.parametrize(
    ("files", "more", "error"),
    [
        ({".gitignore": "\ntasks.py"}, "", r"line 2: \[app\] modules: .* shop/tasks.py.*ignored by .gitignore line 2"),
        ({".gitignore": "shop/"}, "", r"line 2: \[app\] modules: .*: shop is ignored by .gitignore line 1"),
        ({"shop/tasks.py": f"K = {KEY!r}"}, "", r"modules: shop.tasks needs shop/tasks.py.*it is a private key"),
        ({"site1/local.py": "", "site1/.gitignore": "l*"}, 'django = "site1.local"', r"line 3: .*site1/.gitignore"),
        ({"gen/a.py": "", ".gitignore": "gen"}, 'path = [".", "gen"]', r"line 3: \[app\] path: gen cannot be shipped"),
        ({}, 'path = [".", ".."]', r"dida.toml line 3: \[app\] path: \.\. is outside the project"),
        ({}, 'path = ["nowhere"]', r"dida.toml line 3: \[app\] path: nowhere is not a directory"),
        ({}, 'include = ["../a"]', r"dida.toml line 3: \[app\] include: '../a' leaves the project"),
        ({}, 'requirements = "r.txt"', r"dida.toml line 3: \[app\] requirements: there is no file r.txt"),
        (
            {".r.txt": ""},
            'requirements = ".r.txt"',
            r"line 3: \[app\] requirements: .r.txt cannot be shipped: it is hid",
        ),
        ({"r.txt": "\n-r ../r.txt"}, 'requirements = "r.txt"', r"r.txt line 2: ../r.txt is outside the project"),
        ({"r.txt": "-f w", "w": ""}, 'requirements = "r.txt"', r"cannot read .*w: not a directory"),
    ],
)
def test_what_cannot_be_shipped_is_refused_in_one_line(tmp_path, files, more, error):
    with pytest.raises(BadRequest, match=error):
        bundle_of(project(tmp_path, files, CONFIG + more))


def test_requirements_bring_what_they_refer_to_even_if_git_ignores_it(tmp_path):
    needed = {
        "deps/live.txt": "-r base.txt\n-c ../pins.txt\n./libs/own\n-e .",
        "deps/base.txt": "--find-links dist\nleft==1",
        "pins.txt": "",
        "libs/own/pyproject.toml": "",
    }
    others = {".gitignore": "dist\npins.txt\nbuild", "deps/dev.txt": "", "dist/notes": "", "libs/own/build/a": ""}
    project(tmp_path, needed | others | {"src/shop/tasks.py": ""}, f'{CONFIG}requirements = "./deps/live.txt"')
    built = wheel(tmp_path / "dist", "left", "1")
    assert shipped(tmp_path) == {*needed, "src/shop/tasks.py", f"dist/{built.name}"}


def installed_from(folder, line, encoding="utf-8"):
    """Return what a worker makes of a requirements file with that second line."""
    files = {"pyproject.toml": '[project]\nname = "Tea.Shop"', "r.txt": "-r frozen.txt"}
    project(folder, files, f'{CONFIG}requirements = "r.txt"')
    (folder / "frozen.txt").write_text(f"left==1\r\n{line}\r\nright==2\r\n", encoding)
    found = unpack(bundle_of(folder))
    return Requirements("r.txt", found.get, found.__contains__)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize(
    "line",
    [
        "-e {path}",
        "{path}/",
        "-e {uri}",
        "--editable={uri}#egg=other",
        "other[extra] @ {uri}  # from pip install .",
        f"-e git+ssh://git@example.com/shop.git@{'a' * 40}#egg=tea_shop",
        f"-e git+https://example.com/all.git@{'a' * 40}#egg=tea_shop&subdirectory=shop",
    ],
)
def test_the_project_itself_is_not_installed_however_pip_freeze_names_it(tmp_path, line, encoding):
    folder = tmp_path / "my shop"
    found = installed_from(folder, line.format(path=folder, uri=folder.as_uri()), encoding)
    assert [(each.number, each.text) for each in found.lines] == [(1, "left==1"), (3, "right==2")]
    assert found.warnings == ["frozen.txt line 2 is skipped, as the project is shipped: list its dependencies instead"]


@pytest.mark.parametrize(
    "line",
    ["-e {path}-tools", "{path}/libs/own", "-f {path}", f"-e git+https://example.com/a@{'a' * 40}#egg=tea_shop_tools"],
)
def test_other_locations_are_left_to_the_installer(tmp_path, line):
    line = line.format(path=tmp_path)
    assert installed_from(tmp_path, line).lines[1].text == line.removeprefix("-e ")


def test_an_application_that_is_too_large_is_told_what_to_ignore(tmp_path, monkeypatch):
    for module in (shipping, bundles):
        monkeypatch.setattr(module, "MAX_FILES", 50)
    os.truncate(project(tmp_path, {"media/film": ""}) / "media/film", MAX_UNPACKED_BYTES)
    with pytest.raises(BadRequest, match=r"too large.*media/film in \.gitignore.* path in \[app\]"):
        bundle_of(tmp_path)
    write(tmp_path, {"media/film": ""} | {f"static/img/{number}": "" for number in range(50)})
    with pytest.raises(BadRequest, match=r"too large.*those in static/img in \.gitignore"):
        bundle_of(tmp_path)


def test_without_a_folder_the_project_around_is_meant(tmp_path, monkeypatch):
    monkeypatch.chdir(write(tmp_path, {"deep/er/a": "", "jobs/a.py": ""}) / "deep" / "er")
    with pytest.raises(BadRequest, match="name a folder, or run dida init"):
        default_folder()
    for config, meant in (('operators = "jobs"', tmp_path / "jobs"), (CONFIG, tmp_path)):
        write(tmp_path, {"dida.toml": config})
        assert default_folder() == meant


def test_an_ignored_file_is_not_shipped_through_a_link_to_its_directory(tmp_path):
    project(tmp_path, {".gitignore": "/conf/local.py", "conf/local.py": "", "conf/base.py": ""})
    (tmp_path / "settings").symlink_to("conf")
    assert {name for name in shipped(tmp_path) if name.endswith(("local.py", "base.py"))} == {
        "conf/base.py",
        "settings/base.py",
    }
