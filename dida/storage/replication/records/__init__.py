"""The parts of a replica's state, such as its store and its log. They send nothing, and know no peer."""
