"""The process of `dida up`, which keeps a machine running. Everything here blocks, and needs no reactor."""
