"""A reporter for tests of the supervisor."""


class RecordingReporter:
    """Keeps the lines that a command would print."""

    def __init__(self):
        self.lines = []
        self.warnings = []

    def say(self, text):
        self.lines.append(text)

    def warn(self, text, prefix=""):
        self.warnings.append(text)

    def relay(self, output):
        self.lines += output.splitlines()
