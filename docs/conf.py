"""The documentation as a site, built by Sphinx with MyST: `make docs`."""

import gc
import re
import sys
import tomllib
from pathlib import Path

from docutils.nodes import make_id

DOCS = Path(__file__).parent
sys.path.insert(0, str(DOCS.parent))
# Nearly all that Sphinx makes stays until its end, so frequent searches for garbage are wasted.
gc.set_threshold(200_000)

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

MOVED = tomllib.loads((DOCS / "moved.toml").read_text())


def sections_of(page):
    """Return the HTML ids of a page's headings."""
    prose = re.sub(r"(?ms)^```.*?^```$", "", (DOCS / f"{page}.md").read_text())
    headings = re.findall(r"(?m)^#+ (.+)", prose)
    return [make_id(heading) for heading in headings]


def redirect(targets):
    """Return a former address's page and section, and the page of each section that a link may name."""
    pages = [target.partition("#")[0] for target in targets]
    sections = {section: page for page in reversed(pages) for section in sections_of(page)}
    return {"page": pages[0], "section": targets[0].partition("#")[2], "sections": sections}


templates_path = ["templates"]
html_additional_pages = dict.fromkeys(MOVED, "redirect.html")
html_context = {"redirects": {address: redirect(targets) for address, targets in MOVED.items()}}
