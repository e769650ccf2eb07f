"""Programs for developing DIDA. None of them is installed."""
