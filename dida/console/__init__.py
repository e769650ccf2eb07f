"""The console of the puppetmaster, the tool that starts and controls nodes from a script or a prompt.

`puppetmaster` has its commands and plays scripts, and `stdio` and `terminal` connect it to a person. The other modules
are pure: the syntax, the line editor, and the tables that the `dida` command uses too. Read `syntax` first.
"""
