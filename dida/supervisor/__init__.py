"""The supervisor, which starts a machine's nodes and keeps them running. It does not depend on the command line.

The modules here implement `dida up`, and related commands such as `dida restart` and `dida join`. `server` adds what
`dida server` needs in a container, and `foreground` is the process of `dida worker`. `backup` makes backups, and
`recovery` restores a system from one. Read `running` first.
"""
