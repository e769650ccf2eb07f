"""The process of `dida worker`: one worker, which a container platform starts, probes and stops."""
