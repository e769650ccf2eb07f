"""What an application declares: periodic runs, queues, code and outboxes. Read `schedules` first."""
