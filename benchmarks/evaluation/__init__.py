"""The experiments of `make evaluate`, and their page."""
