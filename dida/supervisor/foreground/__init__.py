"""The foreground process of `dida worker`, and the log of task activity (the work log) that it and `dida up` print.

Read `process` first.
"""
