"""What makes a process a well-behaved daemon: its log, pid file, signals, account and directory."""
