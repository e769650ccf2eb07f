"""The former path of `dida.puppetmaster.script`."""

from dida.console.syntax import SCRIPT, Line
from dida.puppetmaster.script import first_members, in_order, parse_command, parse_line, parse_script

__all__ = ["SCRIPT", "Line", "first_members", "in_order", "parse_command", "parse_line", "parse_script"]
