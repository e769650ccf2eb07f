"""Handles broken links between live storage nodes. Read `rule` first; `reach` tracks which peers answer."""
