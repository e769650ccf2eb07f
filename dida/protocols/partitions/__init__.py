"""Broken links between living nodes: detecting real ones, and simulating them for the console's `cut`."""
