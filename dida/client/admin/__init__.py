"""What commands and machines need to administer a system. Read `declared` first."""
