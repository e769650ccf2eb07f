"""`dida debug`: executes a real system's failed step locally, with the in-process system of `dida.testing`.

Read `execution` first.
"""
