"""The package under which the files of an operators folder are imported: `dida.worker.loaded.FOLDER.MODULE`.

The name is part of users' module names, and so of their pickles. Importing it installs the finder for those modules.
"""

import dida.worker.runner.code.packages  # noqa: F401 - it installs the finder

__path__: list[str] = []
