"""The puppetmaster, which executes scripts and typed commands against a system's PCSs, scheduler and storage.

Its options and its twistd service are in `dida.services.puppetmaster`.

Read `session` first.
"""
