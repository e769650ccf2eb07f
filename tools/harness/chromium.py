"""The installed Chromium, driven by Playwright."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from playwright.sync_api import Browser

TOOLBARS = "WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI,WebUIReloadButton,PreloadTopChromeWebUI"
"""Features that render an invisible toolbar, which is most of the CPU time of a new page."""
NETWORK = "AimEnabled,HttpsUpgrades,MediaRouter,NetworkTimeServiceQuerying,OptimizationHints,PreconnectToSearch"
"""Features that contact other hosts. Playwright disables them too, but only the last such flag counts."""
FLAGS = "--disable-gpu", "--disable-quic", f"--disable-features={TOOLBARS},{NETWORK},PaintHolding"


@contextmanager
def chromium() -> Iterator[Browser]:
    """Run a headless browser."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as play, play.chromium.launch(executable_path=shutil.which("chromium"), args=FLAGS) as found:
        yield found
