"""The retention and compression of ended runs and their results. Read `retention` first."""
