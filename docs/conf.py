"""The documentation as a site, built by Sphinx with MyST: `make docs`."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

project = "DIDA"
extensions = ["myst_parser", "sphinx.ext.autodoc"]
exclude_patterns = ["conf.py"]
highlight_language = "none"
# A heading's anchor is the one that GitHub gives it, so that the links work in both places.
myst_heading_anchors = 4
# Docstrings write names between single backticks.
default_role = "code"
autodoc_member_order = "bysource"
autodoc_class_signature = "separated"
autodoc_default_options = {
    "members": True,
    "inherited-members": "BaseException, dict, tuple, Struct",
    "exclude-members": "__init__, __new__",
}
autodoc_type_aliases = {"Concern": "Concern"}
html_theme = "furo"
html_title = "DIDA"
html_copy_source = False

# The address of a page that was renamed, or merged into another one, leads to its new place.
MOVED = {
    "explanation/control": "explanation/architecture#control-processes",
    "explanation/reliability": "reference/guarantees#records",
    "howto/attach-to-a-system": "tutorial/puppetmaster#attach-to-a-running-system",
    "howto/find-out-why": "howto/retry#find-out-why",
    "howto/index": "index#guides",
    "howto/reproduce-a-seed": "explanation/test-results#reproduce-a-seed",
    "howto/run-nodes": "howto/start-by-hand#pid-files-and-logs",
    "howto/standby": "howto/start-by-hand#add-a-standby-scheduler",
    "howto/systemd": "howto/start-by-hand#run-nodes-under-systemd",
    "howto/use-a-cluster": "howto/dask-and-ray#run-an-operator-on-a-dask-or-ray-cluster",
    "howto/write-a-client": "reference/protocol#write-a-client",
    "howto/write-a-script": "tutorial/puppetmaster#write-a-script",
    "reference/environment": "reference/configuration#environment-variables",
}
templates_path = ["templates"]
html_additional_pages = dict.fromkeys(MOVED, "redirect.html")
html_context = {"moved": MOVED}
