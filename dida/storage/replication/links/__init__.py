"""Broken links between storage nodes that are all alive. Read `rule` first; `reach` has the evidence."""
