"""The rows and call counts for the leading scheduler."""
