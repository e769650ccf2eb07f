"""What a run has besides its row: relatives, a stream, answers and a sensitive mark. Read `families` first."""
