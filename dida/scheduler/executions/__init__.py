"""The scheduler's table of executions: their records, the catalog of operators, and the choice of workers.

It is pure, and `dida.scheduler.core` acts on its decisions. Read `executions` first.
"""
