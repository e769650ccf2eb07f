"""Handles broken links between live storage nodes. Read `rule` first; `reach` has the evidence that it uses."""
