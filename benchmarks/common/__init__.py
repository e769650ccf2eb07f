"""What all rows share: the settings, the load generators, the measured systems, the peers and the report."""
