"""The parts of `make mutants`: the edits, the forked processes that test them, and the results that are kept."""
