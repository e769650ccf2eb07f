"""Client code with which commands and cluster machines administer a system. Read `declared` first."""
