"""The console as values: the syntax of commands, the line editor, completion, tables, colours, help.

No Twisted, clock or socket is used here; `dida.puppetmaster` has the commands and plays the scripts.
"""
