"""What to ask which node, and what the replies mean, without any I/O. Read `conversation` first."""
