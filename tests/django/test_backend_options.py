"""A backend parses its `OPTIONS` once, and again when they have changed."""

from types import MappingProxyType

from dida.django.backend import Backend


def test_options_may_be_a_read_only_mapping():
    backend = Backend("default", {"OPTIONS": MappingProxyType({"timeout": 3})})
    assert backend._options().timeout == 3
    assert backend._options() is backend._options()


def test_options_that_are_changed_in_place_count():
    options = {"url": ["localhost:24500"]}
    backend = Backend("default", {"OPTIONS": options})
    assert backend._options().url == ("localhost:24500",)
    options["url"][0] = "localhost:24501"
    assert backend._options().url == ("localhost:24501",)
    options["timeout"] = 3
    assert backend._options().timeout == 3
