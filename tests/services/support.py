"""What the tests of the services share."""

from dida.services.worker import Options


def parsed(*words: str) -> Options:
    options = Options()
    options.parseOptions(list(words))
    return options
